package aip.untrusted_test

import data.aip.fixture_test as fixture
import data.aip.untrusted

config := object.union(fixture.config, {
	"argument_rules": [{"name": "inside", "then": "allow"}],
	"untrusted_text": {"then": "approval", "approvers": ["role:editor"], "expires": "1h"},
})

write := object.union(fixture.message, {"writes": true, "session": {"labels": ["untrusted"]}})

test_a_write_after_untrusted_text_needs_an_approval if {
	duties := untrusted.obligations with input as write with data.aip.config as config
	fixture.rules(duties) == {"untrusted.write"}
}

test_it_may_be_denied_instead if {
	denying := object.union(config, {"untrusted_text": {"then": "deny"}})
	denials := untrusted.denials with input as write with data.aip.config as denying
	fixture.rules(denials) == {"untrusted.write"}
}

test_a_rule_allows_its_arguments if {
	message := object.union(write, {"conditions": {"inside": true}})
	duties := untrusted.obligations with input as message with data.aip.config as config
	count(duties) == 0
}
