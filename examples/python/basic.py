import sys

import tikv

nodes = sys.argv[1:] or ["127.0.0.1:2379"]
with tikv.RawClient(nodes) as client:
    client.put(b"greeting", b"hello")
    print(client.get(b"greeting").decode())
