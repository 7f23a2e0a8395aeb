"""Server 0's decisions about `machines`, between the pools of `membership/` and the coordinator. Read in this order:

- `hub`: greets machines, forms and ends their groups, and says farewell.
- `elastic_hub`: adds what a range of machines needs, which restarts the run when it loses one or takes one in.
"""
