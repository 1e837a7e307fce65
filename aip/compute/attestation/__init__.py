"""Remote attestation: a virtual machine proves its image and its firmware by evidence that the processor has signed.

    evidence     requests evidence from a guest's kernel, and reads evidence from files
    sev_snp      verifies a report of AMD SEV-SNP, with AMD's certificates
    tdx          verifies a quote of Intel TDX, with Intel's collateral (extra `tee`)
    rules        the owner's rules, and the verification of evidence against them
    claims       the facts that verified evidence establishes

Verification fetches nothing: the time, certificates and collateral are arguments, so stored evidence can be verified as of the
time when it was made.

Evidence proves which image was started on a genuine processor with which firmware, and includes 64 bytes that the guest chose.
The orchestrator sends a node a challenge, and expects those bytes to be a hash of the challenge and the node's public key
(`actors/nodes/admission.py`). Evidence does not prove which code the guest has loaded since, or that the guest is free of
flaws.

Sources: AMD 56860 (SEV-SNP firmware ABI, table 23), AMD 57230 (key distribution), Intel TDX DCAP quote format, Linux
Documentation/ABI/testing/configfs-tsm-report.
"""
