package aip.approval_test

import data.aip.approval
import data.aip.fixture_test as fixture

asked(message) := found if {
	config := fixture.config
	duties := approval.obligations with input as message with data.aip.config as config
	found := {duty.question | some duty in duties}
}

post := object.union(fixture.with_target("http"), {"kind": "effect", "capability": "post"})

test_a_write_outside_is_asked_for if asked(post) == {"May this go out?"}

test_a_look_outside_is_not if asked(object.union(post, {"capability": "get"})) == set()

test_nor_a_call_of_the_same_name if asked(object.union(post, {"kind": "call"})) == set()

test_who_has_the_role_has_met_it if asked(object.union(post, {"approved": ["user:eve"]})) == set()

test_a_requester_with_the_role_has_not_met_it_by_a_confirmation if {
	confirmed := {"approved": ["role:user", "user:eve"], "own_approval": "user:eve"}
	asked(object.union(post, confirmed)) == {"May this go out?"}
}

test_a_named_requester_has_not_met_it_by_a_confirmation if {
	confirmed := {"approved": ["role:user", "user:root"], "own_approval": "user:root"}
	asked(object.union(post, confirmed)) == {"May this go out?"}
}

test_who_is_named_has_met_it if asked(object.union(post, {"approved": ["user:root"]})) == set()

test_anybody_else_has_not if asked(object.union(post, {"approved": ["user:ada"]})) == {"May this go out?"}

test_the_obligation_says_all_that_a_run_has_to_know if {
	message := post
	config := fixture.config
	approval.obligations == {{
		"kind": "approval",
		"approvers": ["role:editor", "user:root"],
		"question": "May this go out?",
		"expires": "1h",
		"scope": "once",
	}} with input as message with data.aip.config as config
}
