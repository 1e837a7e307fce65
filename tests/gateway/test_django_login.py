"""The manual's recipe for Django's login, run as it is printed, in a process of its own."""

import re
import subprocess
import sys
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/guides/front-ends.md"
BEFORE = """
import signed_in_shop
from django.conf import settings
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application

running = signed_in_shop.running()
settings.configure(
    AIP_HOME=running.__enter__().home,
    SECRET_KEY="test",
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}},
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
)
pages = get_wsgi_application()
call_command("migrate", verbosity=0)
"""
AFTER = """
import httpx2
from django.contrib.auth.models import User
from django.test import Client

def sign_in(name):
    (client := Client()).force_login(user := User.objects.create_user(name))
    return user, client, {"Cookie": f"sessionid={client.cookies['sessionid'].value}"}

try:
    browser = httpx2.Client(transport=httpx2.WSGITransport(application), base_url="http://shop.example")
    listed = lambda headers: browser.get("/aip/v1/chat/conversations", headers=headers)
    (ada, _, of_ada), (_, bob, of_bob), (cy, _, of_cy) = map(sign_in, ("ada", "bob", "cy"))
    assert signed_in_shop.say(browser, of_ada, "Hi")["answer"] == "Answer 1 to Hi"
    assert (len(listed(of_ada).json()), listed(of_bob).json(), listed(of_cy).json()) == (1, [], [])
    body = {"id": "c1", "messages": [{"id": "u", "role": "user", "parts": [{"type": "text", "text": "Hi"}]}]}
    post = lambda origin: browser.post("/aip/ai-sdk/shop.support", json=body, headers=of_ada | {"Origin": origin})
    assert signed_in_shop.events_in(post("http://shop.example"))[-1] == {"type": "finish"}
    assert post("http://other.example").status_code == 403
    ada.set_password("new"), ada.save(), bob.logout(), User.objects.filter(pk=cy.pk).update(is_active=False)
    for headers in ({}, {"Cookie": "sessionid=unknown-session"}, of_ada, of_bob, of_cy):
        assert listed(headers).status_code == 401, headers
finally:
    running.__exit__(None, None, None)
"""


def test_djangos_session_signs_a_user_in_until_it_ends(tmp_path):
    (recipe,) = re.findall(r"```python\n(from importlib.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    program = f"import sys; sys.path.append({str(Path(__file__).parent)!r})\n{BEFORE}{recipe}{AFTER}"
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
