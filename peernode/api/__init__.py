"""The base of a node's RPC methods, independent of the client protocol that carries them.

A method is a function that takes the `Api` object, its validated parameters and a response callback. It queries the
core or dispatches an input to it, and converts the result into plain data. `peernode/method_table.py` maps method
names to these functions, and the packages in `frontends/` call them.

Start with `rpc_types.py` and `api.py`, then read `data/kv.py`. The methods of optional features are in
`features/`, and those that concern the whole node in `admin/`.
"""
