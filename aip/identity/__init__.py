"""The identity layer: what agents can prove, and the reputation that they have earned. Begin with `card.py`.

card.py, credential.py        signed statements about an agent
did.py, proof.py              the keys behind them, and the signatures
reputation.py, evidence.py    scores, from the journals of runs
agent_search.py               finds agents by what they can do
threshold                     keys split into shares across several nodes
"""
