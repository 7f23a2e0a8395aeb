"""A worker's connection to the coordinator and the servers: requests, heartbeats, rejoining and file uploads."""
