# The rules of rules.yaml. Arguments never reach a policy: the
# platform evaluates the rules that name a call's capability, and `input.conditions` has their results by name (null: it failed).
# An approval with a `rule` is owed whatever `input.approved` says: the platform knows whether this very call has it.
package aip.rules

import data.aip.config

holding contains rule if {
	some name, result in input.conditions
	result == true
	some rule in config.argument_rules
	rule.name == name
}

denials contains {"rule": concat(".", ["rules", rule.name]), "text": rule.message} if {
	some rule in holding
	rule.then == "deny"
}

denials contains {"rule": concat(".", ["rules", name]), "text": "the rule's condition cannot be evaluated"} if {
	some name, result in input.conditions
	result == null
}

obligations contains duty if {
	some rule in holding
	rule.then == "approval"
	duty := {
		"kind": "approval",
		"rule": concat(".", ["rules", rule.name]),
		"approvers": rule.approvers,
		"question": rule.message,
		"expires": rule.expires,
	}
}
