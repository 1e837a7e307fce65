"""U4, U5: secrets and people's words stay where they belong, in an application that uses each feature and fails in it.

Ada and Bob give each feature a word of their own, such as `adasaidtitle`. The shop (`canary_app`) has marked secrets. The
tests search all that the platform has stored, shown or sent, before and after Ada's erasure. `test_ray_journey.py` covers the
stores that need Ray or an operator's commands, and encryption and backups.
"""

import hashlib
import io
import json
import logging
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path, PurePosixPath
from types import SimpleNamespace

import pytest
from address_kit import until
from warm_python import WARM_PYTHON

import aip
from aip.agent.transactions import receipts_sql
from aip.runtime import codec
from aip.secret import keep_in_file
from aip.storage import stores
from aip.storage.settings import Home
from aip.storage.stores.lookup import declared, is_draft

sys.path.append(str(Path(__file__).parents[1] / "models"))
from scripted_server import Say, Status, scripted

SECRETS = {
    name: f"canary4{name.lower()}9Zq7Lm2Xw" for name in ("VENDOR_KEY", "BANK_KEY", "COURIER_KEY", "HOOK_KEY")
}
TOOLS = ("tool", "result", "track", "pay", "doubt", "question")
OF_THE_CLERK = ("state", "shared", "folder", "step", "receipt", "log", "message", "timer", "tell", "invalid")
OF_THE_CHAT = ("vendor", "file", "title", "rating", "temporary", "comment", "outcome", "answer")
FEATURES = (*TOOLS, *OF_THE_CLERK, *OF_THE_CHAT, "run")
WORD = re.compile(f"(ada|bob)said({'|'.join(FEATURES)})".encode())

# Each store has a row. These have people's words in this test:
WITH_WORDS = {
    *(stores.RUNS, stores.ARTIFACTS, stores.ATTACHMENTS, stores.MESSAGES, stores.CHECKPOINTS),
    *(stores.TRANSCRIPTS, stores.MEMORY, stores.DATA),
}
# These may have them, since that depends on when the store was last compacted:
MAYBE_WITH_WORDS = {stores.STEPS, stores.ORCHESTRATOR, stores.RULE_MEMORY}
# The shop uses these, and no word may be readable in them:
WITHOUT_WORDS = {stores.AUDIT, stores.LEDGER, stores.SECRETS, stores.PERSON_KEYS}
# The shop need not use these, and no word may be readable in them:
OTHERS = {
    *(
        stores.DOCUMENTS,
        stores.TEXTS,
        stores.CODE,
        stores.SCHEDULES,
        stores.PUBLISHED,
    ),
    *(
        stores.PLAN_RELEASES,
        stores.PARTITIONS,
        stores.REGISTRY,
        stores.WITNESSES,
        stores.KILL,
    ),
    *(
        stores.POLICY,
        stores.LABELS,
        stores.PROJECTS,
        stores.NAMES,
        stores.LOGINS,
    ),
    *(
        stores.RELEASES,
        stores.CREDENTIALS,
        stores.REPUTATION,
        stores.OUTSIDE,
        stores.COUNCILS,
    ),
    *(
        stores.BANK,
        stores.KEYS,
        stores.OPERATORS,
        stores.PLATFORM,
        stores.SETTINGS,
    ),
    *(
        stores.FORMATS,
        stores.GATEWAY,
        stores.GROUP,
        stores.IN_FORCE,
        stores.CLUSTER,
    ),
    *(
        stores.RESTORED,
        stores.UPGRADE,
        stores.BACKUPS,
        stores.ALL_SEALED,
        stores.MOUNTED,
    ),
    *(
        stores.CARRIED,
        stores.BALANCED,
        stores.RUN_INDEX,
        stores.CACHE,
        stores.RESERVE,
    ),
    *(
        stores.TO_BRING,
        stores.FORMER_CALLS,
        stores.FORMER_PROXY,
    ),
}


def think(request):
    """Call the tool for each word of the prompt's last line, and then repeat all that the model has read."""
    messages = request["messages"]
    words = WORD.finditer(str(messages[-1]["content"]).splitlines()[-1].encode())
    features = (
        {word[2].decode(): word[0].decode() for word in words} if messages[-1]["role"] == "user" else {}
    )
    if "vendor" in features:
        return Status(400, message=f"the key {SECRETS['VENDOR_KEY']} may not say {features['vendor']}")
    names = [tool["function"]["name"] for tool in request["tools"]]
    calls = [
        ("clerk", {"capability": name, "text": word})
        for name, word in features.items()
        if name in OF_THE_CLERK
    ]
    for feature in features.keys() & TOOLS:
        calls.append((next(name for name in names if name.endswith(feature)), {"text": features[feature]}))
    return (
        Say(calls=tuple(calls), first_call=len(messages))
        if calls
        else Say(str(messages[-1]["content"])[:2_000])
    )


def use(platform, folder, name):
    """Give each feature one of the person's words. Return all that the person is shown."""
    said = {feature: f"{name}said{feature}" for feature in FEATURES}
    user, shown = platform.as_user(name, app="shop"), []

    def has_ended(turn):
        shown.extend(user.chat.events(turn["conversation"], turn["turn"]))
        for row in platform.approvals(all=True):
            if row["kind"] == "doubt":
                platform.resolve_effect(row["id"], True, said["outcome"], comment=said["comment"])
            elif row["kind"] == "approval":
                platform.decide_approval(row["id"], comment=said["comment"])
        for row in user.approvals():
            shown.append(row)
            user.decide_approval(row["id"], answer=said["answer"])
        return platform.message(turn["turn"])["ended_at"]

    def say(*features, **options):
        turn = user.chat.send(
            " ".join(said[feature] for feature in features), agent="shop.support", **options
        )
        until(lambda: has_ended(turn))
        shown.append(user.chat.conversation(turn["conversation"]))
        return turn

    for features in (
        ("tool", "result", "track", *OF_THE_CLERK),
        ("pay",),
        ("doubt",),
        ("question",),
        ("vendor",),
    ):
        turn = say(*features)
    user.chat.rename(turn["conversation"], said["title"])
    user.chat.rate(turn["conversation"], turn["turn"], "bad", said["rating"])
    say("temporary", temporary=True, files=[aip.File("list.txt", said["file"])])
    run = platform.submit(folder / "review.yaml", {"text": said["run"]}, by=user.person)
    assert list(platform.watch(run))[-1]["state"] == "failed"
    shown += [platform.task(run, "recall"), platform.task(run, "fail"), list(platform.logs(run))]
    return [*shown, user.chat.conversations(), user.chat.memory()]


def stored(home, books):
    """Return the bytes of each file of the data directory and of each table of the shop, by its place."""
    places = {}
    for path in home.root.rglob("*"):
        with suppress(FileNotFoundError):  # The platform replaces files meanwhile.
            if path.is_file():
                places[path.relative_to(home.root).as_posix()] = path.read_bytes()
    with closing(sqlite3.connect(books)) as database:
        for (table,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
            places[f"table:{table}"] = repr(database.execute(f"SELECT * FROM {table}").fetchall()).encode()
    return places


def command(home, *words):
    done = subprocess.run(
        [WARM_PYTHON, "-m", "aip", "--home", home.root, *words], capture_output=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def views(platform):
    """Return what an operator reads, by the place that it comes from. The audit log's content is readable only here."""
    transcripts = [
        platform.transcript(row["id"], whole=True) for row in platform.transcripts(limit=200)["transcripts"]
    ]
    return {
        "audit/shown": command(platform.home, "audit", "query", "--limit", "10000", "-o", "json"),
        "state/transcripts/shown": repr(transcripts).encode(),
        "state/broker/shown": repr([platform.messages(limit=200), platform.failed_messages()]).encode(),
        "runs/shown": repr(
            [[platform.run(row["run"]), *platform.logs(row["run"])] for row in platform.runs()]
        ).encode(),
        "metrics": platform.prometheus_text().encode(),
    }


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    root = tmp_path_factory.mktemp("canary")
    home, books, log = Home(root / "home"), root / "books.sqlite", io.StringIO()
    folder = shutil.copytree(Path(__file__).with_name("canary_app"), root / "app")
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        vendor, bank, staff = (
            stack.enter_context(scripted(entry)) for entry in (think, Status(403), Say(""))
        )
        patch.setenv("CANARY_BANK", bank.url)
        patch.setenv("CANARY_BOOKS", str(books))
        patch.setattr(logging.root, "handlers", [logging.StreamHandler(log)])
        stack.callback(logging.root.setLevel, logging.root.level)
        logging.root.setLevel(logging.INFO)
        with closing(sqlite3.connect(books)) as database:
            database.executescript(f"CREATE TABLE bookings (usd); {receipts_sql()}")
        plan = folder / "plan.yaml"
        plan.write_text(plan.read_text().replace("VENDOR_URL", vendor.url).replace("PYTHON", sys.executable))
        (folder / ".env").write_text(f"OLD_KEY={SECRETS['BANK_KEY']}\n")
        home.make()
        for name, value in SECRETS.items():
            keep_in_file(name, value, home)
        receiver = {
            "webhook": {"url": staff.url, "secret": "secret:HOOK_KEY"},
            "events": ["approval", "question", "doubt", "budget", "failed"],
        }
        (home.root / "aip.yaml").write_text(json.dumps({"notify": {"receivers": {"staff": receiver}}}))
        platform = stack.enter_context(aip.embed(plan, home=home))

        shown = {name: repr(use(platform, folder, name)).encode() for name in ("ada", "bob")}
        # Each person has a failed message and a failed turn. An erasure would cut off the message's second attempt.
        until(lambda: len(platform.messages("failed")) == 4)
        until(lambda: any(b"failed" in body for body in staff.bodies))
        spans = [span.to_json().encode() for span in sys.modules["canary_shop"].SPANS.get_finished_spans()]
        traces = [
            command(home, "run", "trace", row["run"], "--content", "-o", "otlp-json")
            for row in platform.runs()
        ]
        remembered = repr(platform.as_user("ada", app="shop").chat.memory())
        before, viewed_before = stored(home, books), views(platform)
        for path in home.artifacts.glob("objects/*/*"):  # An erasure would wait until these are a minute old.
            os.utime(path, (time.time() - 3_600,) * 2)
        report = platform.erase("ada", app="shop")
        after, viewed_after = stored(home, books), views(platform)
    return SimpleNamespace(**locals())


def words_in(places, name):
    """Return, for each place that has words of this person, the features that they were given to."""
    found = {
        place: {word[2].decode() for word in WORD.finditer(data) if word[1].decode() == name}
        for place, data in places.items()
    }
    return {place: features for place, features in found.items() if features}


def secrets_in(places):
    """Return each secret's surroundings, by its place."""
    found = {
        place: re.search(rb"(?s).{0,120}canary4[a-z_]+9Zq7", data)
        for place, data in places.items()
        if b"canary4" in data
    }
    return {place: match and match[0] for place, match in found.items()}


def test_each_store_has_a_row_and_words_only_if_its_row_says_so(shop):
    rows = WITH_WORDS | MAYBE_WITH_WORDS | WITHOUT_WORDS | OTHERS
    assert [store.name for store in stores.ALL if store not in rows] == [], (
        "use it in the shop, and add its row"
    )
    files = {
        path: data
        for path, data in shop.before.items()
        if not path.startswith("table:") and not is_draft(path)
    }
    assert [path for path in files if not declared(path)] == []
    assert [store.name for store in WITHOUT_WORDS - {declared(path).store for path in files}] == []
    with_words = {declared(path).store for path in words_in(files, "ada")} - MAYBE_WITH_WORDS
    assert {store.name for store in with_words} == {store.name for store in WITH_WORDS}


def test_each_feature_has_got_its_words(shop):
    for name in ("ada", "bob"):
        assert set().union(*words_in(shop.before | shop.viewed_before, name).values()) == {*FEATURES}
    failed = {"tool", "result", "doubt", "state", "step", "receipt", "log", "message", "tell", "run"}
    assert words_in({"bank": " ".join(shop.bank.paths).encode()}, "ada") == {"bank": failed}
    assert words_in(shop.before, "ada")["table:aip_receipts"] == {"receipt"}
    assert b"may not track adasaidtrack" in b"".join(shop.vendor.bodies)
    assert "the bank has refused" in shop.log.getvalue()
    assert any(b"the bank has refused" in span for span in shop.spans)


def test_each_secret_is_sent_only_to_its_own_host(shop):
    assert all(SECRETS["BANK_KEY"] in path for path in shop.bank.paths)
    assert {headers["authorization"] for headers in shop.vendor.headers} == {
        f"Bearer {SECRETS['VENDOR_KEY']}"
    }
    assert secrets_in(dict(enumerate(shop.vendor.bodies))) == {}
    assert secrets_in({"headers": repr([shop.bank.headers, shop.staff.headers]).encode()}) == {}


def test_no_file_or_table_has_a_secret(shop):
    for places in (shop.before, shop.after):
        assert (
            secrets_in({path: data for path, data in places.items() if not path.startswith("secrets/")}) == {}
        )


def test_no_person_or_operator_is_shown_a_secret(shop):
    assert secrets_in(shop.shown | shop.viewed_before | {"report": repr(shop.report).encode()}) == {}


def test_the_log_has_no_secret(shop):
    assert secrets_in(dict(enumerate(shop.log.getvalue().encode().splitlines()))) == {}


def test_no_trace_of_a_run_has_a_secret(shop):
    assert any(b"the bank has refused" in trace for trace in shop.traces)
    assert secrets_in(dict(enumerate(shop.traces))) == {}


def test_no_span_of_the_application_has_a_secret(shop):
    assert secrets_in(dict(enumerate(shop.spans))) == {}


def test_no_notification_has_a_secret_or_a_persons_words(shop):
    notifications = {body: body for body in shop.staff.bodies}
    assert secrets_in(notifications) == {}
    assert words_in(notifications, "ada") == {}


def test_no_persons_words_reach_the_other(shop):
    assert words_in({"shown to Bob": shop.shown["bob"]}, "ada") == {}
    requests = dict(enumerate(shop.vendor.bodies))
    assert words_in(requests, "ada").keys() & words_in(requests, "bob").keys() == set()


def test_a_temporary_chat_adds_nothing_to_the_lasting_memory(shop):
    assert "adasaidpay" in shop.remembered
    assert "adasaidtemporary" not in shop.remembered


def test_the_audit_log_has_no_plain_digest_of_a_word(shop):
    words = [f"adasaid{feature}" for feature in FEATURES]
    encoded = [
        form for word in words for form in (word.encode(), codec.encode(word), codec.encode({"text": word}))
    ]
    log = b"".join(data for path, data in shop.after.items() if path.startswith("audit/"))
    assert [form for form in encoded if hashlib.sha256(form).hexdigest()[:16].encode() in log] == []


def test_an_erasure_names_each_place_that_keeps_a_word(shop):
    assert not shop.report["dry_run"]
    named = [place for kept in shop.report["kept"] for place in kept["places"]]
    left = words_in(shop.after | shop.viewed_after, "ada")
    assert {
        place: left[place] for place in left if not any(map(PurePosixPath(place).is_relative_to, named))
    } == {}


def test_an_erasure_keeps_only_a_shared_state_and_a_data_folder(shop):
    left = words_in(shop.after | shop.viewed_after, "ada")
    by_store = {
        (declared(place).store.name if declared(place) else place, word)
        for place in left
        for word in left[place]
    }
    assert by_store == {(stores.CHECKPOINTS.name, "shared"), (stores.DATA.name, "folder")}


def test_an_erasure_leaves_the_other_persons_words(shop):
    assert set().union(*words_in(shop.after | shop.viewed_after, "bob").values()) == {*FEATURES}
    assert words_in(shop.after, "bob")["table:aip_receipts"] == {"receipt"}
