"""Threshold keys, which no single machine holds.

Each of n holders has a share of the key. Up to t = (n - 1) // 3 holders may fail or lie, and any n - t can use the key
together.

    groups.py         the interface of a group, and Ed25519 by libsodium
    sharing.py        Shamir's secret sharing with Feldman's commitments
    records.py        the public record of a shared key, and signed messages
    dealing.py        creates, splits or refreshes a key, or changes its holders: one state machine
    frost.py          Ed25519 signatures from shares (RFC 9591)
    bls.py            the group BLS12-381, and its signatures from shares
    requests.py       the requests that a holder answers
    holder.py         a holder: its checks and its storage
    coordinator.py    carries messages between holders, and names the faulty ones
    recovery.py       shares for people, who can recover a key without its holders

Time, randomness, storage and transport are passed in as arguments. `actors/keys` supplies them on a running platform.
"""
