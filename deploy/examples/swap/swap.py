import kvs_client

db = kvs_client.Client()  # reads KVS_URL, KVS_CA and KVS_TOKEN
entry = db.read("strong/stage")
swap = db.cas("strong/stage", entry.version if entry else None, "blue")
if swap.swapped:
    print("swapped: true")
else:
    print("current value:", swap.value)
