"""Records that several processes read: pools, memberships, runs, deployed types, health, and the platform's own record."""
