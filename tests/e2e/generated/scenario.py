"""Uses the client that openapi-python-client generated. The argument is a node's URL."""

import io
import json
import sys

from kvs import Client, models
from kvs.api.keys import patch, put, read, read_version, swap, txn
from kvs.api.prefixes import scan, watch
from kvs.types import File

client = Client(sys.argv[1], raise_on_unexpected_status=True)

for value in [b"\xff\x00", b"plain text"]:
    written = put.sync("py/a", client=client, body=File(io.BytesIO(value)))
    response = read.sync_detailed("py/a", client=client)
    assert response.parsed.payload.read() == value
position = response.headers["kvs-position"]

found = read_version.sync("py/a", client=client)
assert isinstance(found, models.Envelope) and found.uuid == written.uuid
expected = models.ExpectedBody(uuid=found.uuid, timestamp=found.timestamp)
change = models.SwapBody(expected=expected, data={"n": 1})
assert swap.sync("py/a", client=client, body=change).swapped is True
refused = swap.sync("py/a", client=client, body=change, exact=False)
assert (refused.code, refused.current.data) == ("precondition_failed", {"n": 1})

text = models.PutBody(key="py/b", text="hi")
increment = models.PatchOperation(op=models.PatchOperationOp.INCREMENT, path="/n")
count = models.PatchBody(key="py/a", patch=[increment])
operations = [models.OperationBody(put=text), models.OperationBody(patch=count)]
stored, patched = txn.sync(client=client, body=models.TxnBody(success=operations)).results
assert isinstance(stored, models.PutTxnResult) and patched.patch.data == {"n": 2}

assert patch.sync("py/a", client=client, body={"m": 3}).data == {"n": 2, "m": 3}

items, after = [], ""
while True:
    page = scan.sync("py", client=client, values=True, limit=1, after=after)
    items += page.items
    if not (after := page.next_):
        break
assert [item.key for item in items] == ["py/a", "py/b"] and items[1].text == "hi"

# Generated functions wait for the end of the response, so stream the generated request instead.
with client.get_httpx_client().stream(**watch._get_kwargs("py", since=position)) as stream:
    line = next(line for line in stream.iter_lines() if line.startswith("data: "))
    assert models.Envelope.from_dict(json.loads(line.removeprefix("data: "))).data == {"n": 1}
