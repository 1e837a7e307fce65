"""A root log over many shards: entries of any shard are proved up to its root, and no shard can rewrite its history."""

from __future__ import annotations

import dataclasses

import pytest

from aip.governance.audit import signed_note
from aip.governance.audit.merkle_tree import (
    Tree,
    consistency_proof,
    inclusion_proof,
    leaf_hash,
    verify_inclusion,
)
from aip.governance.audit.root_log import RootLog, verify_shard
from aip.governance.audit.signed_note import Checkpoint, Signer, Unverified

ROOT = Signer("root.example", bytes(32))


class Shard:
    def __init__(self, name):
        self.key = Signer(f"shard.example/{name}", name.encode().ljust(32, b"."))
        self.lines = [b'{"of":"%s","n":%d}' % (name.encode(), n) for n in range(50)]
        self.tree = Tree.of(map(leaf_hash, self.lines))

    def note(self, size):
        return signed_note.sign(Checkpoint(self.key.name, size, self.tree.root(size)), self.key)

    def report(self, root, old, new):
        proof = consistency_proof(self.tree, old, new) if 0 < old < new else []
        return root.accept(self.note(new), self.key.verifier, proof)


@pytest.fixture
def shards():
    return [Shard(name) for name in "abc"]


@pytest.fixture
def root(shards):
    root = RootLog(ROOT.name)
    for old, new in ((0, 10), (10, 20), (20, 50)):
        for shard in shards:
            shard.report(root, old, new)
    return root


def test_every_entry_of_every_shard_is_proved_up_to_the_root(root, shards):
    point = signed_note.verify(signed_note.sign(root.checkpoint(), ROOT), [ROOT.verifier])
    assert point.size == 9
    for shard in shards:
        seen = verify_shard(root.prove(shard.key.name), point)
        for index, line in enumerate(shard.lines):
            verify_inclusion(leaf_hash(line), index, seen.size, inclusion_proof(shard.tree, index), seen.root)
        with pytest.raises(Unverified):
            verify_inclusion(
                leaf_hash(b"another line"), 3, seen.size, inclusion_proof(shard.tree, 3), seen.root
            )


def test_a_shards_other_checkpoint_is_not_in_the_root(root, shards):
    proof = root.prove(shards[0].key.name)
    other = dataclasses.replace(proof, checkpoint=dataclasses.replace(proof.checkpoint, size=49))
    with pytest.raises(Unverified):
        verify_shard(other, root.checkpoint())


def test_shard_that_rewrites_its_history_is_refused(root, shards):
    before = root.checkpoint()
    shard = shards[0]
    for size in (10, 49):
        with pytest.raises(Unverified):
            root.accept(shard.note(size), shard.key.verifier)
    shard.tree = Tree.of(map(leaf_hash, reversed(shard.lines)))
    with pytest.raises(Unverified, match="split view"):
        root.accept(shard.note(50), shard.key.verifier)
    assert root.checkpoint() == before


def test_only_the_key_of_a_shard_signs_its_checkpoints(root, shards):
    a, b = shards[:2]
    with pytest.raises(Unverified):
        root.accept(a.note(50), b.key.verifier)


def test_idle_shard_adds_no_root_entry(root, shards):
    size = root.checkpoint().size
    assert shards[1].report(root, 50, 50) == root.prove(shards[1].key.name).index
    assert root.checkpoint().size == size


def test_the_root_log_grows_like_any_log_and_comes_back_by_replay(shards):
    root, taken = RootLog(ROOT.name), []
    for old, new in ((0, 5), (5, 9)):
        for shard in shards:
            shard.report(root, old, new)
            taken.append(signed_note.parse(shard.note(new)))
    again = RootLog(ROOT.name)
    again.replay(taken)
    assert again.checkpoint() == root.checkpoint()
    assert again.shards == root.shards
    assert {point.size for point in root.shards.values()} == {9}


def test_an_unknown_shard_has_no_proof(root):
    with pytest.raises(Unverified):
        root.prove("shard.example/z")
