"""A resolved secret is removed from what a process reports, and stays in what the author sends."""

import base64
import dataclasses
import json
import logging
import random
import sys
from urllib.parse import quote, quote_plus

import pydantic
import pytest
from address_kit import until

import aip
from aip import secret
from aip.compute.environment import Environment, store_values
from aip.errors import EffectInDoubt, InputNeeded, UsageError, to_record
from aip.redaction import RESOLVED, redacted
from aip.runtime import codec
from aip.runtime.transcripts.sealed_secrets import sealed, unsealed
from aip.runtime.transcripts.transcript import StepEnded, decode_entry, encode_entry
from aip.runtime.transcripts.typed_values import pack_error, unpack_error
from aip.storage.settings import Home
from aip.testing import ScriptedModel, configured, platform, tool_call

KEY = 'Zq7Lm2Xw9Rt4/a+b "c=é'
MARK = "Zq7Lm2Xw9Rt4"


@pytest.fixture
def resolved(monkeypatch):
    def resolve(value=KEY):
        monkeypatch.setenv("SHOP_KEY", value)
        return secret.resolve("secret:SHOP_KEY")

    return resolve


@pytest.mark.parametrize(
    "spelled",
    [
        KEY,
        quote(KEY),
        quote(KEY, safe=""),
        quote_plus(KEY).replace("%2F", "%2f"),
        json.dumps(KEY)[1:-1],
        repr(KEY)[1:-1],
        base64.b64encode(KEY.encode()).decode(),
    ],
)
def test_each_usual_spelling_is_removed(resolved, spelled):
    resolved()
    assert redacted(f"at {spelled}.") == "at [secret]."


@pytest.mark.parametrize("pair", ["a:{}", "ab:{}", "abc:{}", "{}:"])
def test_a_basic_header_loses_its_secret(resolved, pair):
    header = base64.b64encode(pair.format(resolved()).encode()).decode()
    assert len(redacted(header).replace("[secret]", "")) <= 5


@pytest.mark.parametrize("value", ["postgres", "4711", "postgresql://shop:postgres@db/shop"])
def test_an_ordinary_word_is_removed_only_where_a_credential_stands(resolved, value):
    word = "4711" if resolved(value) == "4711" else "postgres"
    plain = f"{word} is down, see order:{word} or url={word}ql://db"
    assert redacted(plain) is plain
    for place in ("?key={}&a=b", "Bearer {}", "pg://shop:{}@db"):
        assert redacted(place.format(word)) == place.format("[secret]")


@pytest.mark.parametrize("length", [20, 28, 51, 108])
@pytest.mark.parametrize("around", ["{}", "Bearer {}", {"token": "{}"}])
def test_a_value_that_pydantic_shortens_is_removed(resolved, length, around):
    key = resolved(base64.b32encode(random.Random(length).randbytes(99)).decode()[:length])
    with pytest.raises(pydantic.ValidationError) as raised:
        pydantic.TypeAdapter(int).validate_python(json.loads(json.dumps(around).replace("{}", key)))
    said = to_record(raised.value).message
    assert "[secret]" in said
    assert [at for at in range(length - 5) if key[at : at + 6] in said] == []


class Asker(aip.Agent):
    @aip.capability
    async def ask(self, ctx: aip.Context) -> bool:
        return await ctx.question(f"Retry? {secret.resolve('secret:SHOP_KEY')}", bool)


async def test_a_person_is_asked_without_the_secret(resolved):
    resolved()
    async with platform(configured(Asker, "asker")) as client:
        with pytest.raises(InputNeeded) as raised:
            await client.call("asker/a", "ask")
    assert [question["text"] for question in raised.value.details["questions"]] == ["Retry? [secret]"]


def test_a_value_of_three_characters_is_never_removed(resolved):
    assert redacted(f"debug={resolved('yes')}") == "debug=yes"


def test_objects_are_copied_and_keep_their_classes(resolved):
    class Row(pydantic.BaseModel):
        url: str

    @dataclasses.dataclass(frozen=True, slots=True)
    class Page:
        rows: tuple

    page, endless = Page((Row(url=resolved()), KEY.encode())), []
    assert redacted(page) == Page((Row(url="[secret]"), b"[secret]"))
    assert page.rows[0].url == KEY
    endless.append(endless)
    assert redacted(endless) is endless


def test_of_an_env_file_only_keys_and_passwords_are_secrets(tmp_path):
    values = {"MAIL_FROM": "help@shop.example", "STRIPE_KEY": "sk_4711_x", "DB": "pg://shop:pass-4711@db"}
    Environment(file_secret=store_values(home := Home(tmp_path), "d", values)).variables(home)
    assert [*redacted(values).values()] == ["help@shop.example", "[secret]", "pg://shop:[secret]@db"]


def test_an_error_is_filtered_before_it_is_cut_but_a_doubt_keeps_its_key(resolved):
    text = "x" * 3_950 + resolved() * 9 + "y" * 9_000
    for error in (ValueError(text), UsageError(text, hint=text, url=text)):
        assert MARK[:3] not in str(to_record(error))
    assert to_record(EffectInDoubt("unknown", key=f"pay:{KEY}")).details == {"key": f"pay:{KEY}"}


def test_a_recorded_exception_reads_like_the_raised_one(resolved):
    error = OSError(2, "no file", resolved())
    error.__cause__ = ValueError(RuntimeError(KEY))
    packed = pack_error(error)
    assert MARK.encode() not in packed
    assert str(unpack_error(packed)) == str(error) == "[Errno 2] no file: '[secret]'"


def test_handlers_get_no_secret_from_aips_loggers(resolved, caplog):
    try:
        raise ValueError(resolved())
    except ValueError:
        logging.getLogger("aip.agent").exception("at %s", KEY, extra={"request": {"token": KEY}})
    assert "at [secret]" in caplog.text
    assert "ValueError: [secret]" in caplog.text
    assert MARK not in str(vars(caplog.records[0]))


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability
    def link(self) -> dict[str, str]:
        return {"url": f"https://shop.example/?key={quote(secret.resolve('secret:SHOP_KEY'))}"}

    @aip.capability
    async def by_hand(self, ctx: aip.Context) -> None:
        call = {"id": "1", "type": "function", "function": {"name": "link", "arguments": "{}"}}
        messages = [
            {"role": "user", "content": KEY},
            {"role": "assistant", "content": None, "tool_calls": [call]},
            {"role": "tool", "tool_call_id": "1", "content": KEY},
        ]
        await ctx.call("models.writer", "chat", {"messages": messages})


async def test_a_model_reads_no_secret_in_a_result_but_a_caller_and_a_prompt_keep_it(resolved):
    resolved()
    writer = ScriptedModel("models.writer", tool_call("link"), "done", "done")
    async with platform(configured(Support, "support"), writer) as running:
        await running.call("support/a", "ask", prompt="hi")
        assert MARK in (await running.call("support/a", "link"))["url"]
        await running.call("support/a", "by_hand")
    _, asked, by_hand = (request["messages"] for request in writer.requests)
    assert "key=[secret]" in asked[-1]["content"]
    assert [message["content"] for message in by_hand] == [KEY, None, "[secret]"]


async def test_work_that_began_without_the_filter_replays_its_request_to_a_model(resolved):
    paid = []

    class Loop(aip.Agent):
        @aip.capability(durable=True)
        async def run(self, ctx: aip.Context) -> str:
            result = {"role": "tool", "tool_call_id": "1", "content": await ctx.step("link", lambda: KEY)}
            answer = await ctx.call("models.writer", "chat", {"messages": [result]})
            await ctx.effect("pay", paid.append, answer["text"])
            resolved()  # The next attempt filters the result, which the first one has sent as it was.
            await ctx.sleep(3_600)
            await ctx.effect("pay", paid.append, "rest")
            return answer["text"]

    async with platform(Loop, ScriptedModel("models.writer", "first", "second"), skip_time=True) as running:
        assert await running.call("loop/a", "run") == "first"
    assert paid == ["first", "rest"]


@pytest.mark.parametrize("secret", [KEY, "p\u00e4ss/w\u00f6rd 17", "Ab3x"])
@pytest.mark.parametrize("padding", range(60, 70))
def test_a_stored_entry_is_read_without_its_secret_and_replayed_with_it(resolved, secret, padding):
    RESOLVED.add(secret, "OTHER")
    spelled = [secret, base64.b64encode(secret.encode() * 3).decode() + "A" * padding, quote(secret), 65]
    entry = encode_entry(StepEnded(1, 0.0, codec.encode(spelled)))
    stored = sealed(entry, b"k" * 32)
    assert secret.encode() not in stored
    assert len(codec.decode(decode_entry(stored).result)) == len(spelled)
    assert unsealed(stored, b"k" * 32) == entry
    with pytest.raises(aip.errors.Corrupt, match="cannot decrypt"):
        unsealed(stored, b"o" * 32)


AGENTS = """
import logging

import aip
import aip.secret

SENT = []


def fetch():
    logging.getLogger("a.library").warning("GET %s", aip.secret.resolve("secret:SHOP_KEY"))
    raise ValueError(f"404 for {aip.secret.resolve('secret:SHOP_KEY')}")


class Desk(aip.Agent):
    @aip.capability(durable=True)
    async def fail(self, ctx: aip.Context) -> None:
        try:
            await ctx.step("fetch", fetch)
        except ValueError as error:
            ctx.log.exception("no parcel")
            await ctx.note("parcel.lost", {"url": aip.secret.resolve("secret:SHOP_KEY")})
            await ctx.effect("tell", SENT.append, str(error))
        await ctx.call("till/a", "pay", {"token": "none"})
        raise aip.errors.UsageError(aip.secret.resolve("secret:SHOP_KEY"))

    @aip.capability(durable=True)
    async def send(self, ctx: aip.Context) -> None:
        key = await ctx.step("key", aip.secret.resolve, "secret:SHOP_KEY")
        await ctx.call("till/a", "pay", {"token": key})
        raise aip.errors.UsageError(f"{key} has expired")


class Till(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    async def pay(self, token: str) -> None:
        SENT.append(token)
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
agents:
  desk: {use: "secret_agents:Desk"}
  till: {use: "secret_agents:Till"}
"""


@pytest.mark.parametrize(("capability", "sent"), [("fail", ["404 for [secret]", "none"]), ("send", [KEY])])
def test_work_that_goes_on_after_a_restart_replays_and_reports_no_secret(
    tmp_path, monkeypatch, caplog, capability, sent
):
    monkeypatch.setenv("SHOP_KEY", KEY)
    (app := tmp_path / "app").mkdir()
    (app / "secret_agents.py").write_text(AGENTS)
    (app / "plan.yaml").write_text(PLAN)
    try:
        with aip.embed(app / "plan.yaml", home=tmp_path / "home") as shop:
            id = shop.send("shop.desk/a", {}, capability)
            (approval,) = until(shop.approvals)
            RESOLVED.clear()  # The next attempt knows as little as a new process.
            monkeypatch.setenv("SHOP_KEY", "a-rotated-key-4711")
            shop.decide_approval(approval["id"])
            until(lambda: shop.message(id)["state"] == "failed")
            error = shop.message(id)["error"]
        assert sent == sys.modules["secret_agents"].SENT
    finally:
        sys.modules.pop("secret_agents", None)
    assert "[secret]" in error["message"]
    assert MARK not in str([approval, error, caplog.text])
    files = [path for path in (tmp_path / "home").rglob("*") if path.is_file()]
    assert not [path for path in files if MARK.encode() in path.read_bytes()]
