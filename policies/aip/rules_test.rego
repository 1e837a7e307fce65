package aip.rules_test

import data.aip.fixture_test as fixture
import data.aip.rules

config := object.union(fixture.config, {
	"argument_rules": [
		{"name": "huge", "then": "deny", "message": "too much"},
		{"name": "large", "then": "approval", "approvers": ["role:editor"], "message": "Pay?", "expires": "1h"},
		{"name": "inside", "then": "allow"},
	],
})

test_a_rule_that_holds_denies if {
	message := object.union(fixture.message, {"conditions": {"huge": true, "large": false}})
	denials := rules.denials with input as message with data.aip.config as config
	fixture.rules(denials) == {"rules.huge"}
}

test_a_condition_that_failed_denies if {
	message := object.union(fixture.message, {"conditions": {"large": null}})
	denials := rules.denials with input as message with data.aip.config as config
	fixture.rules(denials) == {"rules.large"}
}

test_an_allowing_rule_lifts_no_other_rule if {
	message := object.union(fixture.message, {"conditions": {"inside": true, "large": true}})
	duties := rules.obligations with input as message with data.aip.config as config
	fixture.rules(duties) == {"rules.large"}
}
