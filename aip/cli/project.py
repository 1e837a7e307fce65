"""`aip project`: manages this platform's projects (tenants), with their quotas, members and keys."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click
import msgspec

from ..base.formats.amounts import spending
from ..errors import NotFound, UsageError
from .audit.log import recorder
from .framework import text
from .framework.arguments import AMOUNT, DOLLARS, DURATION, budget_of
from .framework.command import CommandGroup
from .framework.output import Column, show_rows, show_value
from .framework.session import Json, Session, person

if TYPE_CHECKING:
    from ..governance.projects import Project, ProjectStore
    from ..governance.projects.project import Offer

KEY_LIFE_S = 90 * 86_400.0  # The default lifetime of a key, so that forgotten keys expire.
ALL_USERS = "limit the sum of all users with `limits.budget.per_day` in the plan of each offered service"


@click.group(
    "project",
    cls=CommandGroup,
    examples="""
    aip project create acme
    aip project key acme --role operator --for user:ada
    aip project quota acme agents=500 usd=20
    """,
)
def project() -> None:
    """Manage the projects (tenants) of this platform: create, list, show, quota, grant, key.

    Runs and agents of a project cannot see or reach those of another. Plans that are submitted on this machine belong to
    `default`. Each change is recorded in the audit log before it takes effect (`aip audit query --kind project --kind role
    --kind credential`).
    """


COLUMNS = (
    Column("PROJECT", lambda row: row["name"]),
    Column("WEIGHT", lambda row: row["weight"], right=True),
    Column("QUOTA", lambda row: limits_line(row["quota"])),
    Column("MEMBERS", lambda row: len(row["members"]), right=True),
    Column("KEYS", lambda row: row["keys"], right=True),
)


def limits_line(quota: Json) -> str:
    """Format a quota's limits in the syntax of `aip project quota`."""
    limits = [
        f"{_typed(what)}={_figure(what, most)}".replace(",", "")
        for what, most in quota.items()
        if most is not None
    ]
    return ", ".join(limits) or "none"


def _figure(what: str, value: int) -> str:
    """Format a quota value for display. Money is stored in micro-dollars and shown in dollars."""
    return text.amount("usd_micro", value) if what == "usd_a_day" else f"{value:,}"


def _typed(what: str) -> str:
    return "usd" if what == "usd_a_day" else what


@project.command("create", examples="aip project create acme --weight 2")
@click.argument("name")
@click.option(
    "--weight",
    type=click.IntRange(1, 1_000),
    default=1,
    show_default=True,
    help="Its share of scarce slots, relative to other projects.",
)
def create(session: Session, name: str, weight: int) -> None:
    """Create a project. It has no members and no keys yet."""
    with _store(session).changed(recorder(session)) as page:
        created = page.put(msgspec.structs.replace(page.create(name, session.clock()), weight=weight))
    show_value(session, _plain(created), lambda: session.say(f"next  aip project key {name} --role operator"))


@project.command("list", examples="aip project list -o json")
def list_projects(session: Session) -> None:
    """List projects, `default` first."""
    page = _store(session).page()
    now = session.clock()
    rows = [
        _plain(project)
        | {
            "keys": sum(
                key.project == project.name and key.state(now) == "good" for key in page.keys.values()
            )
        }
        for project in page.all()
    ]
    show_rows(session, rows, COLUMNS, nothing="")


@project.command("show", examples="aip project show acme")
@click.argument("name")
def show(session: Session, name: str) -> None:
    """Show a project: its use of the quota, its members and its keys."""
    from aip.actors.records.stored_ledger import stored_ledger

    page, accounts = _store(session).page(), stored_ledger(session.home)
    project = page.project(name)
    use = _use(session, project.tenant)
    keys: list[Json] = [
        {
            "id": key.id,
            "role": str(key.role),
            "person": key.person,
            "state": key.state(session.clock()),
            "scopes": list(key.scopes),
            "may": list(key.may),
            "expires_at_s": key.expires_at or None,
            "console": bool(key.code),
            "deploys": key.deploys,
            **({"names_users": True} if key.names_users else {}),
            **({"names_approvers": True} if key.names_approvers else {}),
            **({"budget": key.budget, "spent": accounts.used(key.account)} if key.budget else {}),
        }
        for key in page.keys.values()
        if key.project == name
    ]
    result: dict[str, Any] = _plain(project) | {"use": use, "keys": keys}

    def write(line: str) -> None:
        session.write(text.line(line))

    def render() -> None:
        session.write(f"project  {name}, weight {project.weight}")
        for what, used in result["use"].items():
            most = result["quota"][what]
            of = "" if most is None else f" of {_figure(what, most)}"
            write(f"{_typed(what):<13}{_figure(what, used)}{of}{' today' if what == 'usd_a_day' else ''}")
        for member, role in result["members"].items():
            write(f"member   {member}  {role}")
        for use in result["uses"]:
            write(f"may use  {use}")
        for sold, offer in result["offers"].items():
            price = text.amount("usd_micro", offer["usd_micro"])
            whom = ", also to anonymous clients" if offer["anyone"] else ""
            plan = f" of the plan {offer['plan']}" if offer["plan"] else ""
            stake = f", with a stake of {text.amount('usd_micro', offer['stake'])}" if offer["stake"] else ""
            write(
                f"sells    {sold}  {offer['agent']}.{offer['capability']}{plan}  {price} a call{stake}{whom}"
            )
        for key in keys:
            used = "  in a browser" if key["console"] else "  deploys trusted code" * key["deploys"]
            used += "  names its users" * ("names_users" in key) + " and approvers" * (
                "names_approvers" in key
            )
            if "budget" in key:
                used = f"  spent {spending(key['spent'], key['budget'])}"
            write(f"key      {key['id']}  {key['role']}  {key['person']}  {key['state']}{used}")

    show_value(session, result, render)


def _use(session: Session, tenant: str) -> Json:
    """Return a tenant's usage against its quota: from the running platform, or else from stored files."""
    from ..client.deployment.project_use import stored_by, use_of

    with session.platform_if_any() as platform:
        if platform is None:
            use = use_of(session.home, tenant, session.clock())
        else:
            living = platform.get(platform.orchestrator.project_use(tenant))
            use = msgspec.structs.replace(living, stored_bytes=stored_by(session.home, tenant))
    return msgspec.structs.asdict(use)


@project.command(
    "quota",
    examples="""
    aip project quota acme agents=500 slots=2000 usd=20 stored_bytes=10_000_000_000
    aip project quota acme --none usd
    """,
)
@click.argument("name")
@click.argument("amounts", metavar="[UNIT=AMOUNT]…", type=AMOUNT, nargs=-1)
@click.option("--none", "without", multiple=True, metavar="UNIT", help="Remove this limit; repeatable.")
@click.option(
    "--weight", type=click.IntRange(1, 1_000), help="Its share of scarce slots, relative to other projects."
)
def quota(
    session: Session,
    name: str,
    amounts: tuple[tuple[str, int], ...],
    without: tuple[str, ...],
    weight: int | None,
) -> None:
    """Limit what a project can use: agents, slots, usd (a day), stored_bytes.

    New limits apply to calls immediately. They also apply to runs that start afterwards.
    """
    from ..governance.projects import Quota

    changes: dict[str, int | None] = {_unit(unit): amount for unit, amount in amounts}
    changes |= {_unit(unit): None for unit in without}
    unknown = changes.keys() - set(Quota.__struct_fields__)
    if unknown:
        raise UsageError(
            f"there is no quota named {', '.join(sorted(unknown))}",
            hint="choose from agents, slots, usd or stored_bytes",
        )
    with _store(session).changed(recorder(session)) as page:
        project = page.project(name)
        limits = msgspec.structs.replace(project.quota, **changes)
        updated = page.put(msgspec.structs.replace(project, quota=limits, weight=weight or project.weight))
    result = _plain(updated)
    line = f"{name}: {limits_line(result['quota'])}, weight {updated.weight}"
    show_value(session, result, lambda: session.write(line))


def _unit(name: str) -> str:
    """Map a command-line unit to its `Quota` field. `AMOUNT` has already converted `usd` to `usd_micro`."""
    return "usd_a_day" if name in ("usd", "usd_micro") else name


@project.command(
    "grant",
    examples="""
    aip project grant acme user:ada operator
    aip project grant acme user:partners/bob viewer
    aip project grant acme chat:desk.support
    aip project grant acme secret:EXAMPLE_KEY
    aip project grant acme origin:https://api.example.com
    aip project grant acme user:ada --take-back
    """,
)
@click.argument("name")
@click.argument("what")
@click.argument("role", required=False)
@click.option("--take-back", is_flag=True, help="Revoke it.")
def grant(session: Session, name: str, what: str, role: str | None, take_back: bool) -> None:
    """Add a member to a project, or grant access to an agent, a plan or a resource.

    WHAT is one of four things.

    `user:NAME` with a ROLE (user, approver, viewer, operator, admin) adds a member, who logs in with a token.

    `chat:SERVICE.AGENT` lets people with the role `user` chat with that agent.

    `rehearse:PLAN` lets the project's deploy keys rehearse (replay with new code) everyone's recorded turns of that plan. It
    does not let them read those turns.

    A resource's name lets the project's plans use that resource: secret:NAME, cloud:NAME, connector:NAME, origin:URL,
    agent:module:Name, image:NAME@sha256:DIGEST or workspace.
    """
    from ..base.principals import is_same
    from ..governance.projects import Role
    from ..governance.projects.project import check_member, check_use

    is_person = what.startswith("user:")
    if is_person is not (role is not None or take_back) and not (take_back and not is_person):
        raise UsageError(
            "ROLE is required when adding a person to a project, and not allowed when granting a resource",
            hint="to add a person, write for example: aip project grant acme user:ada viewer",
        )
    with _store(session).changed(recorder(session)) as page:
        project = page.project(name)
        if is_person:
            members = {
                who: has for who, has in project.members.items() if not is_same(who, check_member(what))
            }
            if not take_back:
                members[what] = Role.named(role or "")
            updated = msgspec.structs.replace(project, members=members)
        else:
            use = check_use(what)
            uses = tuple(thing for thing in project.uses if thing != use)
            updated = msgspec.structs.replace(project, uses=uses if take_back else (*uses, use))
        page.put(updated)
    done = "is revoked" if take_back else "is granted"
    show_value(session, _plain(updated), lambda: session.say(text.line(f"{what} {done}: {name}")))


@project.command(
    "key",
    examples="""
    aip project key acme --role operator --for user:ada --expires 720h
    aip project key acme --role user --for user:bob
    aip project key acme --role user --for user:shop --names-users
    aip project key acme --role user --for user:shop --names-users --names-approvers
    aip project key acme --role approver --for user:maria
    aip project key acme --role viewer --scope runs
    aip project key acme --may historian.ask --may 'tools.git.*'
    aip project key acme --for user:ada --budget usd=50
    aip project key acme --for user:ci --deploy
    aip project key acme --revoke 3f2a9c01d2e4
    """,
)
@click.argument("name")
@click.option(
    "--role",
    type=click.Choice(["user", "approver", "viewer", "operator", "admin"]),
    default="operator",
    show_default=True,
    help="The role of its owner; a user may only chat, an approver only approve.",
)
@click.option("--for", "whom", default="", metavar="PERSON", help="The key's owner (default: you).")
@click.option("--expires", type=DURATION, help="The key expires after this long (default: 90 days).")
@click.option(
    "--scope",
    "scopes",
    multiple=True,
    help="Restrict it to a part of the API, such as runs or mcp; repeatable.",
)
@click.option(
    "--may",
    multiple=True,
    metavar="AGENT.CAPABILITY",
    help="Restrict its calls to this capability; repeatable.",
)
@click.option(
    "--budget",
    type=AMOUNT,
    multiple=True,
    help="Make it a key of the model proxy, which may spend this in all, such as usd=50; repeatable.",
)
@click.option("--deploy", is_flag=True, help="Let it deploy trusted code. This equals access to the machine.")
@click.option(
    "--names-users",
    is_flag=True,
    help="Let an application act for any of its users, each a person with their own budget.",
)
@click.option(
    "--names-approvers",
    is_flag=True,
    help="With --names-users: let the application also act for a user in the role approver.",
)
@click.option("--revoke", default="", metavar="ID", help="Revoke this key, now.")
def key(
    session: Session,
    name: str,
    role: str,
    whom: str,
    expires: float | None,
    scopes: tuple[str, ...],
    may: tuple[str, ...],
    budget: tuple[tuple[str, int], ...],
    revoke: str,
    deploy: bool = False,
    names_users: bool = False,
    names_approvers: bool = False,
) -> None:
    """Create a key for the gateway, which is shown only once, or revoke one."""
    from ..governance.projects import Role
    from ..governance.projects.project import PROXY_SCOPE, check_member, mint
    from ..runtime.guard.credential import CALL, condition

    if revoke:
        _revoke(session, name, revoke)
        return
    limits = budget_of(budget, ("usd_micro", "tokens", "model_calls"))
    if limits and names_users:
        raise UsageError(
            "--budget cannot be combined with --names-users: it is only for the model proxy, and would not limit users",
            hint=ALL_USERS,
        )
    if limits and (set(scopes) - {PROXY_SCOPE} or role != "operator"):
        raise UsageError(
            "a key with a budget is only for the model proxy",
            hint="leave out --scope and --role, or make two keys",
        )
    if (limits or PROXY_SCOPE in scopes) and "usd_micro" not in limits:
        raise UsageError("a key for the model proxy needs a budget in USD", hint="add --budget usd=50")
    if deploy and (limits or Role.named(role) < Role.OPERATOR or (scopes and "runs" not in scopes)):
        raise UsageError(
            "the given --role, --scope or --budget would prevent this deploy key from submitting plans",
            hint="leave out --role, --scope and --budget",
        )
    if role == "user" and not whom:
        raise UsageError(
            "an end user's key needs a person, or it would give access to your own conversations",
            hint="add --for user:NAME",
        )
    if role == "approver" and not whom:
        raise UsageError(
            "an approver's key needs a person, who is recorded with each decision", hint="add --for user:NAME"
        )
    whom = check_member(whom or person())
    if names_approvers and not names_users:
        raise UsageError("--names-approvers needs --names-users", hint="add --names-users")
    if names_users and (role not in ("user", "approver") or "/" in whom):
        raise UsageError(
            "--names-users needs the role `user` or `approver`, and a --for name without a slash",
            hint="write --role user --for user:APPLICATION",
        )
    if may:
        condition(CALL, may)  # This raises if a capability is invalid.
    record, api_key = mint(
        name,
        Role.named(role),
        whom,
        session.clock(),
        lasts_s=expires or KEY_LIFE_S,
        scopes=(PROXY_SCOPE,) if limits else _known(scopes),
        budget=limits,
        may=may,
    )
    with _store(session).changed(recorder(session)) as page:
        page.add_key(
            msgspec.structs.replace(
                record, deploys=deploy, names_users=names_users, names_approvers=names_approvers
            )
        )
        uses = page.project(name).uses
    result = {"id": record.id, "key": api_key, "project": name, "role": role, "person": whom}
    show_value(session, result, lambda: session.write(api_key))
    then = (
        "use it as the API key, with the base URL URL/proxy/openai/v1 or URL/proxy/anthropic"
        if limits
        else "aip login URL --key KEY"
    )
    session.say(
        f"copy it now: it is not shown again. It expires {text.moment(record.expires_at)}; next  {then}"
    )
    if names_users and role == "user":
        session.say(f"each name that it sends has a new `per_person` budget: {ALL_USERS}")
    if deploy:
        session.say("warning: this key runs any code as the platform's user, with access to all projects")
    if role == "user" and not any(use.startswith("chat:") for use in uses):
        session.say(f"{name} offers no agent to end users yet: aip project grant {name} chat:SERVICE.AGENT")


def _known(scopes: tuple[str, ...]) -> tuple[str, ...]:
    from ..gateway.mounts.protocols import SCOPES

    if unknown := set(scopes) - set(SCOPES):
        raise UsageError(
            f"there is no scope {', '.join(sorted(unknown))}", hint=f"choose from {', '.join(SCOPES)}"
        )
    return scopes


def _revoke(session: Session, name: str, key_id: str) -> None:
    with _store(session).changed(recorder(session)) as page:
        record = page.keys.get(key_id)
        if record is None or record.project != name:
            raise NotFound(f"{name} has no key {key_id!r}", hint=f"see `aip project show {name}`")
        page.keys[key_id] = msgspec.structs.replace(record, revoked_at=record.revoked_at or session.clock())
    show_value(session, {"id": key_id, "state": "revoked"}, lambda: session.say(f"{key_id} is revoked"))


@project.command(
    "offer",
    examples="""
    aip project offer acme translate translator.translate --price 0.002 --to beta
    aip project offer acme translate translator.translate --price 0.002 --to anyone
    aip project offer acme translate translator.translate --price 0.002 --stake 5 --within 2s
    aip project offer acme translate translator.translate --price 0.002 --plan letters
    aip project offer acme translate --withdraw
    """,
)
@click.argument("project")
@click.argument("name")
@click.argument("what", metavar="[AGENT.CAPABILITY]", default="")
@click.option("--price", type=DOLLARS, default=0, help="The price of a call, in USD (default: 0).")
@click.option(
    "--to",
    "buyers",
    metavar="PROJECT|anyone",
    multiple=True,
    help="Who may buy it (default: all projects). `anyone`: also anonymous clients, who pay over HTTP 402.",
)
@click.option(
    "--stake", type=DOLLARS, default=0, help="Pay ten times the price for bad answers, out of this amount."
)
@click.option("--within", type=DURATION, help="With --stake: an answer that takes longer counts as bad.")
@click.option(
    "--plan",
    default="",
    metavar="NAME",
    help="Sell this plan's agent, if several plans have one of that name.",
)
@click.option("--withdraw", is_flag=True, help="Withdraw the offer.")
def offer(
    session: Session,
    project: str,
    name: str,
    what: str,
    price: int,
    buyers: tuple[str, ...],
    stake: int,
    within: float | None,
    plan: str,
    withdraw: bool,
) -> None:
    """Sell calls of a project's agents to other projects, or to anyone (docs/advanced.md)."""
    from ..base.ids import CAPABILITY, TYPE
    from ..gateway.settings import load
    from ..governance.projects.project import ANYONE, PENALTY_TIMES, Offer, check_name

    agent, _, capability = what.partition(".")
    if not withdraw and not (TYPE.match(agent) and CAPABILITY.match(capability)):
        raise UsageError(
            f"not a capability: {what!r}", hint="write AGENT.CAPABILITY, such as translator.translate"
        )
    anyone = ANYONE in buyers
    if anyone and not price:
        raise UsageError("an offer to anonymous clients needs a price", hint="add --price")
    if within and not stake:
        raise UsageError("--within needs --stake", hint="add --stake")
    if stake and not 0 < PENALTY_TIMES * price <= stake:
        raise UsageError(
            f"--stake, the deposit for penalties, must be at least {PENALTY_TIMES} times --price, and --price must not be 0",
            hint="raise --stake, or change --price",
        )
    with _store(session).changed(recorder(session)) as page:
        seller = page.project(project)
        offers = {key: other for key, other in seller.offers.items() if key != check_name(name)}
        if not withdraw:
            projects = () if anyone else tuple(page.project(buyer).name for buyer in buyers)
            offers[name] = Offer(agent, capability, price, projects, anyone, stake, within or 0.0, plan)
            _refuse_ambiguous(session, offers[name], seller.tenant)
        elif name not in seller.offers:
            raise NotFound(f"{project} has no offer {name!r}", hint=f"see `aip project show {project}`")
        updated = page.put(msgspec.structs.replace(seller, offers=offers))
    # `stake` is the seller's deposit, which compensates buyers for bad answers. The offer cannot be bought until it is paid in.
    if stake:
        with session.started_local_platform() as platform:
            platform.get(platform.bank.stake(f"{project}/{name}", stake, person()))
    outcome = "is no longer sold" if withdraw else f"costs {text.amount('usd_micro', price)} a call"
    show_value(session, _plain(updated)["offers"], lambda: session.say(f"{project}/{name} {outcome}"))
    if "." in capability:
        session.say(
            f"it sells the capability {capability} of the agent {agent}; name a service's agent without its service"
        )
    if anyone and load(session.home).payments is None:
        session.say(
            "anonymous clients can buy it when gateway.yaml has `payments` (docs/advanced.md#sell-to-anyone)"
        )


def _refuse_ambiguous(session: Session, sold: Offer, tenant: str) -> None:
    """Raise `UsageError` if the offer's agent is ambiguous. An agent that is not deployed yet may be offered."""
    from aip.actors.records.deployed_types import deployed_types
    from aip.actors.records.name_resolution import resolve_offered

    from ..storage.stores import REGISTRY

    types = [
        {"type": name, "plans": record.plans}
        for name, record in deployed_types(REGISTRY.at(session.home)).items()
    ]
    with suppress(NotFound):
        resolve_offered(sold.agent, sold.plan, types, tenant)


def _store(session: Session) -> ProjectStore:
    from ..governance.projects import ProjectStore

    return ProjectStore(session.home)


def _plain(found: Project) -> dict[str, Any]:
    plain: dict[str, Any] = msgspec.to_builtins(found)
    return plain | {"members": {who: str(role) for who, role in found.members.items()}}
