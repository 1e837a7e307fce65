"""The processes of councils (docs/advanced.md).

run ──question──► clerk ──signed request──► replicas, which agree by PBFT ◄──vote── clerk ◄── gateway, command line
run ◄─decision with f + 1 signatures─ clerk
"""
