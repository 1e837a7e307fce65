# Calls that write or send after their conversation has read untrusted text, unless a rule allows their arguments.
package aip.untrusted

import data.aip.config
import data.aip.rules

denials contains {"rule": "untrusted.write", "text": "this conversation has read untrusted text, and may no longer write or send"} if {
	exposed
	config.untrusted_text.then == "deny"
}

obligations contains duty if {
	exposed
	config.untrusted_text.then == "approval"
	duty := {
		"kind": "approval",
		"rule": "untrusted.write",
		"approvers": config.untrusted_text.approvers,
		"question": "This conversation has read untrusted text. May this be done?",
		"expires": config.untrusted_text.expires,
	}
}

exposed if {
	input.writes == true
	"untrusted" in input.session.labels
	not exempt
}

exempt if {
	some rule in rules.holding
	rule.then == "allow"
}
