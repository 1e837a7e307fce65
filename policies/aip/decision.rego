# The decision: allowed only if the input and the configuration are in shape, some rule grants it, and no rule denies it.
#
# Every failure denies, whether an engine raises an error for a failing builtin or goes on with undefined:
#   - every `default` denies, and `allow` needs a rule that grants it;
#   - a denial that cannot be computed would allow, so no rule computes on values of an unknown type:
#     `shape` checks the whole input and the whole configuration first, by tests that cannot fail;
#   - the parts of `decision` are defined for every input; if one were not, the whole would be undefined, which denies.
package aip

import data.aip.approval
import data.aip.attributes
import data.aip.budgets
import data.aip.config
import data.aip.effects
import data.aip.isolation
import data.aip.labels
import data.aip.rates
import data.aip.roles
import data.aip.rules
import data.aip.sequence
import data.aip.shape
import data.aip.spawn
import data.aip.untrusted

decision := {"allow": allow, "reasons": reasons, "obligations": obligations}

default allow := false

allow if {
	shape.valid
	count(denials) == 0
	count(roles.grants) > 0
}

denials := (((attributes.denials | budgets.denials) | (effects.denials | isolation.denials)) |
	((labels.denials | rates.denials) | ((sequence.denials | spawn.denials) | (rules.denials | untrusted.denials))))

# Where the shape is wrong no other rule counts.
reasons := roles.grants if allow

else := {{"rule": "shape.input", "text": "the input lacks a field, or has one of a wrong type"}} if not shape.input_valid

else := {{"rule": "shape.config", "text": "the policy's configuration lacks a value, or has one of a wrong type"}} if not shape.config_valid

else := denials if count(denials) > 0

else := {{"rule": "decision.default", "text": text}} if {
	text := sprintf("no rule lets %v %v %v of %v", [input.subject.type, input.kind, input.capability, input.target.type])
}

obligations := (((approval.obligations | effects.obligations) | (rules.obligations | untrusted.obligations)) |
	(isolation.obligations | (labels.obligations | notices))) if allow

else := set()

notices contains {"kind": "notice", "mode": "laptop", "text": "everything of this person's plans is allowed"} if config.open == true
