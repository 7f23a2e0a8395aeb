"""The parameter server, which drives the coordinator and shard state machines over sockets."""
