"""`--machines`: several machines run one unmodified program, and share the work of each of its steps.

1. `joining/` connects the machines.
2. `choice/` measures them, and chooses a way to share a step.
3. `turns/` and `divided/` are two of those ways. The third is the pipeline of `paceline.split`.
4. `same_result/` proves that all machines train the same thing.
5. `solo/` computes the calls that only one machine makes.
"""
