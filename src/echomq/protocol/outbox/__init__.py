"""Transitions that send the rows of a transactional outbox, which is unrelated to the flow outbox of workflows.

`relay.lua` describes the marker `relayed:<marker id>`, which keeps a row from being sent twice. In
features/transactions/, `table.py` has the columns of the SQL table, `RowData` in `rows.py` is the MessagePack map in
the column `data`, and `relay.py` lists the steps by which a worker finishes a row. Each entry of the map's `calls` is
`[transition, keys, args]`. Readers ignore unknown keys of the map.

Every sender follows these rules:

- Leave a row in the table if its `version` is more than one ahead of your own data version. An unknown transition or
  argument also fails without setting the marker, which leaves the row for a newer release.
- Do not route the row again. The producer has chosen the shard, so that every send reaches the same marker.
- To read a marker, pass the transition `none` with the mark `never`. Any other mark can set a missing marker.
- If a job has the row's id but the row has no marker, the row is a duplicate if it has `has_chosen_id`. Otherwise two
  processes have generated the same id, and the row is sent again later.
- If a row has an `order_key`, pass the marker of the last earlier pending row with that key, or with the `other_key` of
  its data, as `previous`. Ignore the rows of other servers.

A row can hold a *change*, such as a signal. Its target may be on any shard, so one script cannot both make the change
and set the marker. The sender checks the marker on the queue's first shard, makes the change, and then sets the marker.
A crash in between repeats the change, which is harmless because changes are idempotent.

A row belongs to the server of its producer. Its marker id starts with a *tag*, a hash of that server's address, and
`features/transactions/servers.py` says which tags a sender may take. Clients record their tags in the shared set of
markers `outbox`. While a producer sends rows, it also renews the member `outbox` of that set. `echomq doctor` cannot
read the SQL table, and uses that member's age to detect a table that no worker relays.
"""
