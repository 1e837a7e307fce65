package aip

default decision := {
	"allow": false,
	"reasons": [{"rule": "shop.read_only", "text": "the shop is read-only today"}],
	"obligations": [],
}

decision := {"allow": true, "reasons": [], "obligations": []} if {
	input.capability in {"aip.describe", "ask_stream", "chat_stream", "order"}
}
