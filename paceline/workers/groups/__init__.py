"""All-reduce groups over paceline's own links, `torch.distributed` or the servers, and collectives built on them."""
