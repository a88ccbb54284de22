"""A renderer that lists the instances of the query "web". It fails unless the query "mode" finds its key."""

import json
import sys


class Run:
    def run(self) -> None:
        queries = json.load(sys.stdin)["queries"]
        for instance in queries["web"]:
            print(f"server {instance['address']}:{instance['port']}")
        if queries["mode"] is None:
            raise ValueError("the mode is missing")
        print("mode", queries["mode"], flush=True)
