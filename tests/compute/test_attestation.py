"""Evidence of real machines verifies at its own time, and no other evidence does."""

from __future__ import annotations

import base64
import datetime
import os
import time
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, strategies as st
from snp_machine import CHIP, FIRMWARE, MEASUREMENT, RULES, SnpMachine

from aip.compute.attestation import evidence, rules, sev_snp, tdx
from aip.compute.attestation.claims import NotAttested
from aip.compute.attestation.evidence import Evidence
from aip.errors import AIPError, NotFound, Unavailable
from aip.storage.settings.file import SettingsInvalid

VECTORS = Path(__file__).parent.parent / "vectors" / "attestation"
SNP, QUOTE = (VECTORS / name for name in ("milan.report", "tdx.quote"))
DATA = bytes(range(64))
PUBLISHED = f"""
sev_snp:
  images:
    - measurement: 5feee30d6d7e1a29f403d70a4198237ddfb13051a2d6976439487c609388ed7f98189887920ab2fa0096903a0c23fca1
  firmware: {{bootloader: 4, tee: 0, snp: 24, microcode: 219}}
  certificates: [{VECTORS}/milan.pem, {VECTORS}/milan-vcek.pem, {VECTORS}/debug.der]
tdx:
  images:
    - mr_td: 91eb2b44d141d4ece09f0c75c2c53d247a3c68edd7fafe8a3520c942a604a407de03ae6dc5f87f27428b2538873118b7
      rtmr1: 0084452c01668329d4bc06acdf58a7205c26743304509973949e5619bf81a6a7aea8c323c173019b3093d54e579e9378
      rtmr2: d833feef2cd945148aa38ead2c53e9b7f138190aaaebfc551dccd829fc207aa3ba80b70870d7330733642e01d48c3132
  collateral: {VECTORS}/tdx.json
"""


def day(text: str) -> float:
    return datetime.datetime.fromisoformat(f"{text}T12:00Z").timestamp()


@pytest.fixture(scope="module")
def published(tmp_path_factory: pytest.TempPathFactory) -> rules.Rules:
    path = tmp_path_factory.mktemp("rules") / "rules.yaml"
    path.write_text(PUBLISHED)
    return rules.load(path)


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> SnpMachine:
    machine = SnpMachine()
    machine.trust(monkeypatch)
    return machine


@pytest.fixture
def allowed(tmp_path: Path) -> rules.Rules:
    (tmp_path / "rules.yaml").write_text(RULES)
    return rules.load(tmp_path / "rules.yaml")


# Published evidence -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("path", "at", "kind"), [(SNP, "2025-06-01", "sev_snp"), (QUOTE, "2025-06-25", "tdx")]
)
def test_evidence_of_a_real_machine_verifies_at_its_time(
    published: rules.Rules, path: Path, at: str, kind: str
) -> None:
    claims = rules.verify(evidence.read(path), published, day(at))
    assert (claims.kind, claims.debug) == (kind, False)
    assert claims.data in path.read_bytes().hex()


@pytest.mark.parametrize(("path", "at"), [(SNP, "2032-02-01"), (SNP, "2024-01-01"), (QUOTE, "2025-08-01")])
def test_evidence_outside_its_validity_period_is_refused(published: rules.Rules, path: Path, at: str) -> None:
    with pytest.raises(NotAttested, match="valid"):
        rules.verify(evidence.read(path), published, day(at))


@given(place=st.integers(0, sev_snp.SIGNED_BYTES + 2 * sev_snp.NUMBER_BYTES - 1), bit=st.integers(0, 7))
def test_a_report_with_one_bit_flipped_does_not_verify(published: rules.Rules, place: int, bit: int) -> None:
    report = bytearray(SNP.read_bytes())
    report[place] ^= 1 << bit
    with pytest.raises(NotAttested):
        rules.verify(Evidence(bytes(report)), published, day("2025-06-01"))


# Header, body, its signature, and the key that made it.
@given(place=st.integers(0, 48 + 584 - 1) | st.integers(636, 636 + 128 - 1), bit=st.integers(0, 7))
def test_a_quote_with_one_bit_flipped_does_not_verify(published: rules.Rules, place: int, bit: int) -> None:
    quote = bytearray(QUOTE.read_bytes())
    quote[place] ^= 1 << bit
    with pytest.raises(NotAttested):
        rules.verify(Evidence(bytes(quote)), published, day("2025-06-25"))


def test_a_real_guest_that_may_be_debugged_is_refused(published: rules.Rules) -> None:
    with pytest.raises(NotAttested, match="may be debugged"):
        rules.verify(evidence.read(VECTORS / "debug.report"), published, day("2026-10-01"))


@given(size=st.integers(0, 1183), path=st.sampled_from([SNP, QUOTE]))
def test_cut_evidence_is_refused(published: rules.Rules, path: Path, size: int) -> None:
    with pytest.raises(NotAttested):
        rules.verify(Evidence(path.read_bytes()[:size]), published, day("2025-06-25"))


@given(st.binary(max_size=1_300) | st.binary(min_size=1184, max_size=1184), st.binary(max_size=200))
def test_any_other_bytes_are_refused(published: rules.Rules, report: bytes, certificates: bytes) -> None:
    with pytest.raises(NotAttested):
        rules.verify(Evidence(report, certificates), published, day("2025-06-25"))


@given(place=st.integers(0, 1_000), value=st.integers(0, 255))
def test_damaged_certificates_of_the_host_are_ignored(published: rules.Rules, place: int, value: int) -> None:
    certificate = bytearray((VECTORS / "debug.der").read_bytes())
    certificate[place] = value
    found = Evidence(SNP.read_bytes(), bytes(certificate))
    assert rules.verify(found, published, day("2025-06-01")).kind == "sev_snp"


# Files as people save them ----------------------------------------------------------------------------------------------


@given(st.binary(max_size=100), st.booleans())
def test_evidence_may_be_saved_as_text(head: bytes, wide: bool) -> None:
    data = bytes([3, 0, 0, 0, 0xFF]) + head
    texts = [data.hex(), "0x" + data.hex().upper(), base64.b64encode(data).decode()]
    texts += [
        "\r\n".join(text[start : start + 64] for start in range(0, len(text), 64)) + "\n" for text in texts
    ]
    for text in texts:
        assert evidence.from_text(text.encode("utf-16" if wide else "utf-8-sig")) == data
    assert evidence.from_text(data) == data


def test_published_evidence_is_read_in_every_form(tmp_path: Path) -> None:
    for path in (SNP, QUOTE):
        data = path.read_bytes()
        for text in (data, data.hex().encode(), base64.encodebytes(data), base64.urlsafe_b64encode(data)):
            (tmp_path / "saved").write_bytes(text)
            assert evidence.read(tmp_path / "saved").report == data


def test_rules_are_read_as_windows_saves_them(tmp_path: Path) -> None:
    for encoding in ("utf-8-sig", "utf-16"):
        (tmp_path / "rules.yaml").write_bytes(RULES.replace("\n", "\r\n").encode(encoding))
        found = rules.load(tmp_path / "rules.yaml").sev_snp
        assert found is not None
        assert found.images[0].measurement == MEASUREMENT


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("sev_smp: {}", "no section `sev_smp`"),
        ("sev_snp: {image: []}", "no setting `image`"),
        ("sev_snp: {images: [], firmware: {}}", "name at least one"),
        ("sev_snp: {images: [{measurement: ab}], firmware: {}}", "96 hexadecimal digits; these are 2"),
        ("sev_snp: {images: [{measurement: xy}], firmware: {}}", "96 hexadecimal digits"),
        (f"sev_snp: {{images: [{{measurement: {'0' * 96}}}], firmware: {{}}}}", "put it in quotes"),
        (f"sev_snp: {{images: [{{measurement: {MEASUREMENT}}}]}}", "`sev_snp.firmware` is missing"),
        ("tdx: {images: [], tcb: [UpToDat], collateral: tdx.json}", "tdx"),
        ("sev_snp: [}", "did not find expected"),
        ("- sev_snp", "map of sections"),
    ],
)
def test_invalid_rules_give_the_position_and_a_hint(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "rules.yaml").write_text(text)
    with pytest.raises(SettingsInvalid, match=message) as refused:
        rules.load(tmp_path / "rules.yaml")
    assert "rules.yaml:1:" in refused.value.message
    assert refused.value.hint
    assert "aip settings sample" not in refused.value.hint


@given(st.text(max_size=200) | st.binary(max_size=200))
def test_any_text_parses_as_rules_or_raises_a_typed_error(
    tmp_path_factory: pytest.TempPathFactory, text: str | bytes
) -> None:
    path = tmp_path_factory.getbasetemp() / "any.yaml"
    path.write_bytes(text.encode("utf-8", "replace") if isinstance(text, str) else text)
    with suppress(AIPError):
        rules.load(path)


# Rules ------------------------------------------------------------------------------------------------------------------


def test_a_guest_is_allowed_by_the_rules_that_its_evidence_makes(
    machine: SnpMachine, allowed: rules.Rules
) -> None:
    claims = rules.verify(machine.evidence(DATA), allowed, time.time(), DATA)
    assert (claims.image["measurement"], claims.firmware, claims.chip) == (MEASUREMENT, FIRMWARE, CHIP)
    assert rules.rules_for(claims) == {
        "sev_snp": {"images": [{"measurement": MEASUREMENT}], "firmware": FIRMWARE}
    }


def test_evidence_for_another_challenge_is_refused(machine: SnpMachine, allowed: rules.Rules) -> None:
    with pytest.raises(NotAttested, match="another challenge"):
        rules.verify(machine.evidence(DATA), allowed, time.time(), DATA[::-1])


def test_another_image_is_refused_and_named(machine: SnpMachine, allowed: rules.Rules) -> None:
    path = allowed.path.with_name("other.yaml")
    path.write_text(RULES.replace(MEASUREMENT, "12" * 48))
    with pytest.raises(NotAttested, match=f"another image: measurement {MEASUREMENT}"):
        rules.verify(machine.evidence(DATA), rules.load(path), time.time())


def test_old_firmware_is_refused_also_if_only_the_launch_was_under_it(
    machine: SnpMachine, allowed: rules.Rules
) -> None:
    report = machine.report(DATA, launched={**FIRMWARE, "snp": 23})
    with pytest.raises(NotAttested, match="too old: snp 23"):
        rules.verify(Evidence(report, machine.table()), allowed, time.time())


def test_firmware_that_claims_a_later_version_than_its_key_has_is_refused(
    monkeypatch: pytest.MonkeyPatch, allowed: rules.Rules
) -> None:
    machine = SnpMachine(certified={**FIRMWARE, "microcode": 100})
    machine.trust(monkeypatch)
    with pytest.raises(NotAttested, match="claims microcode 219"):
        rules.verify(machine.evidence(DATA), allowed, time.time())


def test_the_versions_of_later_processors_have_another_order(
    monkeypatch: pytest.MonkeyPatch, allowed: rules.Rules
) -> None:
    machine = SnpMachine(certified={**FIRMWARE, "fmc": 1})
    machine.trust(monkeypatch)
    claims = rules.verify(machine.evidence(DATA), allowed, time.time())
    assert claims.firmware == {**FIRMWARE, "fmc": 1}


def test_a_machine_under_another_root_is_refused(allowed: rules.Rules) -> None:
    with pytest.raises(NotAttested, match="not AMD's"):
        rules.verify(SnpMachine().evidence(DATA), allowed, time.time())


def test_a_guest_with_a_migration_agent_is_refused(machine: SnpMachine, allowed: rules.Rules) -> None:
    report = machine.report(DATA, policy=0x30000 | sev_snp.MIGRATION)
    with pytest.raises(NotAttested, match="may be debugged"):
        rules.verify(Evidence(report, machine.table()), allowed, time.time())


def test_missing_certificates_are_named_with_the_place_to_get_them(published: rules.Rules) -> None:
    bare = rules.Rules(published.path, published.sev_snp.model_copy(update={"certificates": ()}))  # type: ignore[union-attr]
    with pytest.raises(NotAttested, match="missing") as refused:
        rules.verify(evidence.read(SNP), bare, day("2025-06-01"))
    assert "/vcek/v1/Milan/4ffb5cb4" in refused.value.hint
    assert "?blSPL=4&teeSPL=0&snpSPL=24&ucodeSPL=219" in refused.value.hint


def test_a_report_of_a_providers_key_names_the_chain_of_that_key() -> None:
    report = bytearray(SNP.read_bytes())
    report[0x48] |= 0b100
    with pytest.raises(NotAttested, match="missing") as refused:
        sev_snp.verify(bytes(report), [], day("2025-06-01"))
    assert "/vlek/v1/Milan/cert_chain" in refused.value.hint
    assert "vcek" not in refused.value.hint


@pytest.mark.parametrize(
    ("family", "model", "said"),
    [
        (0x19, 0xA0, "/Genoa/"),
        (0x1A, 0x11, "/Turin/"),
        (0x1A, 0x50, "Venice"),
        (0x1A, 0xC0, "Venice"),
        (0x1B, 0, "later"),
    ],
)
def test_processors_are_told_apart_by_family_and_model(family: int, model: int, said: str) -> None:
    report = bytearray(SNP.read_bytes())
    report[0x188:0x18A] = bytes([family, model])
    with pytest.raises(NotAttested) as refused:
        sev_snp.verify(bytes(report), [], day("2025-06-01"))
    assert said in f"{refused.value.message} {refused.value.hint}"


@pytest.mark.filterwarnings("ignore:Parsed a serial number")
@pytest.mark.parametrize("name", ["milan-vcek.pem", "debug.der"])
def test_real_certificates_of_chips_are_read_although_their_serial_number_is_zero(name: str) -> None:
    """`cryptography` has announced that it will refuse them. If this fails after a raise of its pin, no real machine can join."""
    assert [one.serial_number for one in sev_snp.certificates_in((VECTORS / name).read_bytes())] == [0]


def test_a_processor_without_rules_is_refused(allowed: rules.Rules) -> None:
    with pytest.raises(NotAttested, match="no section `tdx`"):
        rules.verify(evidence.read(QUOTE), allowed, time.time())


def test_a_verdict_of_intel_that_the_rules_do_not_allow_is_refused(published: rules.Rules) -> None:
    strict = rules.Rules(published.path, tdx=published.tdx.model_copy(update={"tcb": ("OutOfDate",)}))  # type: ignore[union-attr]
    with pytest.raises(NotAttested, match="UpToDate"):
        rules.verify(evidence.read(QUOTE), strict, day("2025-06-25"))


def test_missing_collateral_names_the_rules_that_want_it(published: rules.Rules) -> None:
    bare = rules.Rules(published.path, tdx=published.tdx.model_copy(update={"collateral": "none.json"}))  # type: ignore[union-attr]
    with pytest.raises(NotFound, match=r"rules.yaml names .*none.json"):
        rules.verify(evidence.read(QUOTE), bare, day("2025-06-25"))
    with pytest.raises(NotAttested, match="collateral is not valid"):
        tdx.verify(QUOTE.read_bytes(), "{}", day("2025-06-25"))


# The kernel -------------------------------------------------------------------------------------------------------------


def test_a_guest_gets_evidence_from_its_kernel(
    machine: SnpMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports = tmp_path / "report"
    reports.mkdir()
    found = evidence.ask_kernel(DATA, machine.kernel(reports, monkeypatch))
    assert sev_snp.claims_of(found.report).data == DATA.hex()
    assert found.certificates == machine.table()
    assert os.listdir(reports) == [], "the request is closed"
    evidence.save(found, tmp_path / "saved")
    assert evidence.read(tmp_path / "saved") == found


def test_a_request_into_which_another_program_wrote_is_no_evidence(
    machine: SnpMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(Unavailable, match="another program"):
        evidence.ask_kernel(DATA, machine.kernel(tmp_path, monkeypatch, others=1))


def test_an_ordinary_machine_says_that_it_has_no_evidence(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="gives no evidence") as refused:
        evidence.ask_kernel(DATA, tmp_path / "none")
    assert "SEV-SNP or TDX guest" in refused.value.hint
