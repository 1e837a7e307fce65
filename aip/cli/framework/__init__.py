"""The infrastructure that all commands share.

command      `Command` and `CommandGroup`: shared options, help with examples, aliases
arguments    types of arguments and options: runs, key=value, durations, times, amounts
session      one invocation: its data directory, format, streams and platform
platforms    which platform a command talks to, and which commands work through a gateway
output       tables, JSON and errors
text         untrusted text made safe for a terminal; sizes, durations and times
exit_code    the exit code of each error and of each run outcome
server       HTTP servers that run in the foreground
"""
