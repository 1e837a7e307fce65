"""A rules file that was pasted from a page or a chat is refused with the character that is at fault."""

import pytest

from aip.governance.policy.decision import BundleRejected
from aip.governance.policy.rules_file import RulesFile


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("```yaml\nbase: strict\n```", ":1:1: .*a Markdown fence"),
        ("base: strict\nuntrusted:\xa0{approvers: [role:admin]}", ":2:11: .*a no-break space"),
        ("base:\xa0strict\nrules: []", ":1:6: .*a no-break space"),
        ("rules:\n\t- name: a", ":2:1: .*a tab"),
    ],
)
def test_a_character_that_only_looks_valid_is_named(text, fault):
    with pytest.raises(BundleRejected, match=fault):
        RulesFile("rules.yaml", text.encode())
