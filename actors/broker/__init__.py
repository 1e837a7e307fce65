"""The broker: durable messages, queues, topics, approvals and chat."""
