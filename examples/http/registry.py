"""A service registry, in which an instance is listed for as long as it renews a lock.

python3 registry.py http://localhost:2379 SERVICE ADDRESS    registers an instance
python3 registry.py http://localhost:2379 SERVICE            prints the addresses when they change
"""

import sys
import time
import uuid

from strata_http import Api

api, service, version = Api(sys.argv[1]), sys.argv[2], ""
instance = uuid.uuid4().hex
while len(sys.argv) > 3:
    request = {"owner": instance, "value": sys.argv[3], "ttl": 5}
    api.repeat("POST", "lock/", request, key=f"{service}/{instance}")
    time.sleep(1.5)
while True:
    # After 10 s without a change, the response is an empty 304.
    if found := api.repeat("GET", "lock", prefix=f"{service}/", after=version):
        version = found["version"]
        print(*sorted(item["value"] for item in found["items"]), flush=True)
