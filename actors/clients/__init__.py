"""The requests that each process answers, declared once as methods of its client."""
