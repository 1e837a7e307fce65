"""The guard's checks that need a running platform: the policy check, and the check of a message's sender."""
