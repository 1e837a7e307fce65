# Messages that need a person's approval first. One of the approvers is enough, and approves exactly the message that was shown.
package aip.approval

import data.aip.config
import data.aip.match

obligations contains duty if {
	some demand in config.approvals
	match.any_of(input.kind, demand.kinds)
	match.party(input.target, demand.types)
	match.any_of(input.capability, demand.capabilities)
	not met(demand)
	duty := {
		"kind": "approval",
		"approvers": demand.approvers,
		"question": demand.question,
		"expires": demand.expires,
		"scope": demand.scope,
	}
}

met(demand) if {
	some person in input.approved
	person in demand.approvers
	not has_only_confirmed(person, demand)
}

has_only_confirmed(person, demand) if {
	not is_another(person)
	"role:user" in input.approved
	count(demand.approvers) > 1
}

# The requester may have approved only as the one who confirms. An approval in a role has that role in `input.approved`.
met(demand) if {
	some person in input.approved
	is_another(person)
	some role in config.members.principals[person]
	concat(":", ["role", role]) in demand.approvers
}

# A comparison with `input.principal.id` would give each person cached decisions of their own.
is_another(person) if person != input.own_approval
