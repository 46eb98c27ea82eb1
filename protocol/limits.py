"""Every bound of the protocol, named once, with its reason (the runtime's are in peernode/limits.py)."""

FRAME_BYTES_MAX = 1 << 20
"""One frame on a link: the largest value four times over, and still small enough to buffer per peer."""

NESTING_MAX = 128
"""Levels of arrays and maps in a relayed message: far more than any message needs, and few enough for any Python."""

KEY_BYTES_MAX = 1024
"""A key is an index term, not a document."""

VALUE_BYTES_MAX = 256 * 1024
"""A value travels in one frame with others, and every reader holds it in memory."""

NAME_CHARS_MAX = 63
"""The length of a DNS label, so that a node's name can be one."""

TAGS_MAX = 32
"""Tags of a member. They travel in every member record."""

TAG_CHARS_MAX = 128
"""One key or value of a tag."""

ADDRESS_CHARS_MAX = 255
"""The longest DNS name. The port is not counted."""

MEMBERS_MAX = 4096
"""Members in a table: a full one takes about 8 MiB."""

GONE_KEPT_MS = 24 * 3600 * 1000
"""How long dead members, and those that left, stay in the list."""

GONE_MAX = 256
"""How many of them stay there: where machines come and go all day, the list must not fill up with them."""

REMEMBERED_MS = 7 * 24 * 3600 * 1000
"""How long members that were dropped from the list are remembered: somebody may come back with their old records."""

ORIGINS_MAX = 8 * 1024
"""Heads of a vector: the origins that are not folded up, about one for each member; 416 KiB on the wire."""

ORIGINS_KNOWN_MAX = 500_000
"""Origins that have ever written. Each takes some 1 KiB of memory on every node; at 200 a day that lasts 7 years."""

ORIGINS_SPARE = 64
"""So far below either bound nobody begins to write: others may be doing so at the same moment."""

FOLD_HEADS_MAX = 2048
"""Heads of one fold, which is a value: some 110 KiB."""

FOLDS_TOLD_MAX = 1024
"""Its latest folds that a node names to a peer which does not know the last of them."""

LINEAGES_TOLD_MAX = 1024
"""Its latest lineages of which a peer is told what is here: it looks only for those of its last runs."""

RANGES_MAX = 64
"""Gaps remembered in what is covered of one origin; more are left to sync."""

CREDENTIAL_CERTIFICATES_MAX = 18
"""A path of 16 inviters, the leaf and the root."""

CERTIFICATE_BYTES_MAX = 2048
"""The size of one certificate. Ours have some 450 bytes, and more after a renewal."""

PATH_LENGTH_MAX = 16
"""How many inviters may stand between the cluster key and a member (a handshake costs 9 ms at 16)."""

BATCH_BYTES_MAX = 512 * 1024
"""Payload of one batch: half a frame leaves room for the largest value that overshoots it."""

KEYSPACE_CHARS_MAX = 128
"""The length of a keyspace's name. It is part of the key of its definition, with up to four bytes a character."""

KEYSPACES_MAX = 1024
"""Keyspaces that can be created. Every node holds all definitions in memory. Several nodes that create some at
once may exceed it."""

KEYSPACES_REMEMBERED_MAX = 64
"""Keyspaces that nobody created whose ids are remembered, so that they are not computed for each request."""

VOTERS_MAX = 7
"""Voters of a keyspace: seven survive three, and each one more costs every write a message."""

SYNC_CHUNK_BYTES_MAX = 256 * 1024
"""One chunk of a sync session: the sender reads it in one go, the receiver commits it in one go."""

SYNC_ROWS_MAX = 2048
"""Rows of one chunk, so that many tiny rows do not make one long pause."""

SYNC_STAGED_MAX = 2
"""Chunks that may wait for the disk before no more are asked for. The writes of clients wait behind them."""

FIRST_SYNC_STAGED_MAX = 32
"""The same for a node that has just joined. Those that wait share a transaction, and with it the pages of the index
of keys, of which each chunk changes half."""

SYNC_LOOKS_MAX = 20_000
"""Rows that may be read and skipped for one chunk: that takes some 50 ms."""

CENSUS_ROWS_MAX = 1000
"""Entries that are counted in one go after a start: some 10 ms, each quarter of a second."""

CENSUS_BYTES_MAX = 2 << 20
"""The same in bytes: as many large values take as long."""

ROW_BUCKETS = 1024
"""Parts of all keys that are compared when two nodes differ: 4 KiB of hashes. If one of a million keys differs, some
thousand rows are sent."""

MOMENTS_MAX = 1024
"""Vectors of which it is remembered what was held: a second of a busy node."""

WEIGHED_LATER_BYTES_MAX = 4096
"""A longer value that is replaced is taken out of the tally at once: a turn may replace thousands."""

SWEPT_MAX = 10_000
"""Entries whose time is over and that are taken out of the count in one turn: some 40 ms. The next turn goes on."""

SYNC_TWINS_BYTES_MAX = 520 * 1024
"""One chunk when a number stands for two entries: both go into it, also if they are the largest."""

HEARTBEAT_HEADS_MAX = 32
"""Heads announced in one heartbeat; the rest waits for the next."""

HEARTBEAT_STREAMS_MAX = 32
"""Gossip streams announced in one heartbeat; the rest waits for the next."""

GOSSIP_STREAMS_MAX = 8 * 1024
"""Streams that are followed: two runs of each member; 416 KiB on the wire."""

GOSSIP_KEPT_BYTES_MAX = 16 << 20
"""Messages kept for peers that lack them: some seconds of a busy cluster; older ones are left to sync."""

GOSSIP_AHEAD_MAX = 1024
"""Numbers remembered beyond a gap of one stream; what is missing before them is then given up."""

GOSSIP_WANT_MAX = 64
"""Messages that are asked for at a time, and how many of the last ones are wanted of a stream that is new here."""

GOSSIP_ANSWER_BYTES_MAX = 512 * 1024
"""The answer to one such question. For more, the peer has to ask again."""

NEEDED_LINKS_MAX = 64
"""Links of a large cluster to members that are no neighbours: as many as in a full mesh."""

WORD_REPORTS_MAX = 256
"""Members that one observer accuses at a time: of a cluster that lost nine in ten each survivor observes some 70."""

RECORD_BYTES_MAX = 128 * 1024
"""The envelope of a member record or a Word, which every node keeps. The fields of today take 73 KiB at most."""

RECORD_BYTES_BURST_MAX = 256 * 1024
"""Records and Words of one author that are taken in at once. They are handed on to everybody as control messages, so
a bad member could fill the queues between the others, who would then cut each other off."""

RECORD_BYTES_PER_S_MAX = 64 * 1024
"""The same in the long run: more than a member needs to accuse half of a large cluster."""

TABLE_WHOLE_MAX = 512
"""Records that a new peer is sent without being asked: 1 MiB, half of what a link's queue for control messages
holds."""

TABLE_PAGE_BYTES_MAX = 128 * 1024
"""Records that a peer is sent at a time: far less than a link's queue for control messages holds."""

HEARTBEAT_ECHOES_MAX = 64
"""Echoed clocks in one heartbeat: one a link of the mesh."""

ADDRESSES_PROBED_MAX = 4
"""Members that are probed at the same time for whether they answer at their address: in a small cluster all at
once."""

REVOCATION_BYTES_MAX = 160 * 1024
"""The size of a revocation. It names everybody whom the expelled member had let in: in the worst case a whole
table."""

HEARTBEAT_REPORTS_MAX = 64
"""Members that one heartbeat reports as closed or unreachable: one a link of the mesh."""

SCAN_ITEMS_MAX = 1000
"""Items of one page of a scan, whatever the caller asks for."""

SCAN_LOOKS_MAX = 20_000
"""Entries that are read for one page, including those that are not listed. Everything else waits for some 40 ms."""

SCAN_EXPIRED_SAMPLE = 251
"""A listing skips expired values in the index, but reads one in this many, so that a page can end there. It is prime,
so that it does not coincide with a regular pattern of writes."""

SCAN_BYTES_MAX = 512 * 1024
"""Bytes of one page of a scan: it must fit into one frame of the local socket."""

WRITES_WAITING_MAX = 10_000
"""Writes that wait for a node to settle after its start."""

READS_WAITING_MAX = 10_000
"""Reads that wait for what another node had seen."""

CLIENT_TIED_MAX = 1024
"""Keys that are deleted when one client is gone."""

VOIDED_MAX = 16
"""Lineages whose wrong stamps a member's record declares void. The oldest go first."""

RESERVED_SEQS = 4096
"""Numbers reserved for writes that are answered before they are durable: a restart skips what is left of them."""

RESERVED_MS = 4000
"""How far ahead stamps are reserved for them. After a crash the clock goes on from there, which is within what
peers merge."""

BATCH_ITEMS_MAX = 1000
"""Items of one atomic batch of a client: one commit, one answer."""

REQUEST_ID_BYTES_MIN = 16
"""The shortest request id. Clients make them at random, and shorter ones could meet by chance."""

REQUESTS_KEPT_MS = 10 * 60 * 1000
"""How long the result of a request is kept: longer than any client retries."""

REQUEST_ITEMS_KEPT_MAX = 100_000
"""Versions in the results that are kept, some 30 MiB. Beyond it the oldest are dropped early."""

SIBLINGS_MAX = 16
"""Undecided versions of a key. More are refused where they are written; those of others are taken in."""

SEEN_MAX = 512
"""Rows that the writer of a version may have seen: one for each node that ever wrote the key, in some 20 bytes."""

SEEN_ENDED_MAX = 16
"""How many of them may be deleted ones."""

VERSION_BYTES_MAX = 240 * 1024
"""A value whose versions are kept: its row is a value, too, and also has its key, and what its writer had seen."""

LOSERS_MAX = 256
"""Values that lost against concurrent writes and are kept, for each node. Then the oldest leave."""

LOSERS_BYTES_MAX = 2 << 20
"""The room that they take, for each node."""

LOSERS_PER_S = 10
"""How many are kept a second. Where many write one key at once each would cost another write."""

WRITTEN_BY_TURNS_MAX = 10_000
"""Keys of which a node remembers that others write them, too: some 3 MiB."""

TTL_MS_MAX = 100 * 365 * 24 * 3600 * 1000
"""The longest TTL, a hundred years: whoever wants more wants no TTL."""

SILENCE_S_MAX = 3600
"""The longest silence of a node after which a key may ask to be hidden."""

CLOSE_TEXT_CHARS_MAX = 500
"""Why a link is closed, in words for the other side's log."""

SEEDS_MAX = 32
"""Addresses that are dialled without knowing who is there."""

OTHERS_KEPT_MAX = 8
"""Addresses of other members that are kept outside the store. One that answers is enough."""

TICKETS_MAX = 256
"""Live tickets of one issuer."""

TICKET_USES_MAX = 1000
"""Uses of one ticket."""

TICKET_TTL_MS_MAX = 7 * 24 * 3600 * 1000
"""The longest life of a ticket: a forgotten one is an open door."""

TICKET_ADDRESSES_MAX = 8
"""Addresses in a ticket. People paste it, so it should be short."""

LINK_FRAMES_PER_S_MAX = 10_000
"""Frames a second on a link. A signature takes 0.1 ms to verify, so that many would keep a core busy."""

LINK_FRAMES_BURST_MAX = 20_000
"""What a link may send at once after a quiet spell."""

STAGED_BYTES_MAX = 32 << 20
"""Rows waiting for the disk: beyond that writers are told `overloaded`, and batches of peers are left to sync."""

WALK_REPLACED_MAX = 100_000
"""Keys overwritten while one sync session reads past them; beyond that the session begins anew."""

COMMIT_STEPS_MAX = 1024
"""Steps of transactions under one signature."""

COMMIT_STEPS_BYTES_MAX = 400 * 1024
"""The size of one message with steps: half a frame, which leaves room for a last step that is too large."""

TXN_OPS_MAX = 1000
"""Keys of one transaction in one keyspace: its votes name them all."""

SHARD_OPS_MAX = TXN_OPS_MAX + 1
"""Operations of one transaction on the wire: a primary also checks its lease."""

TXN_BYTES_MAX = 512 * 1024
"""Keys and values of one transaction: PREPARE is one frame."""

TXN_SHARDS_MAX = 16
"""Coordinated keyspaces of one transaction."""

TXN_TASKS_MAX = 4096
"""Transactions that one node coordinates at a time."""

TXN_RECORDS_MAX = 200_000
"""Transactions that a voter remembers until everybody knows their outcome. When there are more it does not vote."""

TXNS_FORGOTTEN_MAX = 50_000
"""Outcomes that are remembered for steps that come late: ten seconds of a very busy cluster."""

OUTCOMES_OWED_MAX = 20_000
"""Outcomes that a node still has to spread. For older ones a voter takes over."""

STEPS_KEYS_MAX = TXN_SHARDS_MAX * TXN_OPS_MAX
"""Keys in one message with steps: the largest transaction has so many."""

READ_KEYS_MAX = 1000
"""Keys of one linearizable read."""

COMMIT_STATES_MAX = 100
"""Transactions in one answer to the question which are undecided: more than a person reads."""

STATE_KEYS_MAX = 8
"""Keys of each of them that are named."""

SURVEY_COMMITS_MAX = 500
"""Commits in one answer to a voter that takes over: some 100 KB."""

SURVEY_VALUES_MAX = 1000
"""Entries in such an answer that no head covers yet. If there are more, a sync session is running that will soon
be over."""

SURVEY_VALUES_BYTES_MAX = 300 * 1024
"""The size of these entries: with the most heads that are possible they still fit into a frame."""

INQUIRIES_MAX = 64
"""Questions about transactions that one node has asked and that are not answered yet."""

OUTCOME_SEEN_S = 10.0
"""When an outcome is not forgotten after so long, the node that should spread it is gone: a voter takes over."""

REQUEST_ID_BYTES_MAX = 64
"""A client's name for a request."""

TOPIC_CHARS_MAX = 256
"""A topic is a name that patterns are matched against, not a document."""

EVENTS_BYTES_MAX = 512 * 1024
"""Events under one signature: half a frame leaves room for the one that overshoots it."""

EVENTS_KEPT_BYTES_MAX = 8 << 20
"""The last events, kept for slow subscribers, for replay, and for members that missed them."""

MARKERS_KEPT = 200_000
"""Markers of deletes and of expired keys that stay in each keyspace, the newest: some 65 MB."""

MARKER_AGE_S = 600.0
"""Younger markers stay, however many they are. No row is under way for so long."""

COLLECTED_ROWS_MIN = 300
"""Markers that are dropped with one commit, four times a second: 5 ms of work. Two more for each write."""

COLLECTED_ROWS_MAX = 700
"""But no more than these, 12 ms for which clients wait. So many are struck out with one commit, too."""

MARKERS_PASSED_MAX = 10_000
"""Markers that stay are counted, so many in one step: 3 ms."""

ROLL_PIECE_MAX = 20_000
"""Numbers of a roll in one chunk: it takes some 10 ms to read them."""

ROLL_NUMBERS_MAX = 100_000_000
"""Numbers of a whole roll. Its reader keeps them all, in 8 bytes each."""

ROLL_REPLACED_MAX = 2_000_000
"""Entries that are replaced, or replace one, during a session with a roll; beyond that it is broken off,
and goes on later."""

HIDING_MAX = 10_000
"""Keys that wait to be looked at for counts that a set or a delete had not seen."""

PARTED_MAX = 1024
"""Members of which it is stored since when they may lack something. Those that are away for longest go first."""

ERASED_ROWS_MAX = 500
"""Expired values that are dropped with one commit: some 5 ms of work."""

ERASED_PER_S = 10_000
"""How many are dropped at least where commits are slow: more with each of them then."""

ERASED_BYTES_MAX = 1 << 20
"""How much they may hold: so much is read for it."""

CHANGES_KEPT_BYTES_MAX = 8 << 20
"""The last changes, kept for those who watch keys. Who falls behind that reads the store, at the cost of a scan."""

EVENT_OVERHEAD_BYTES = 250
"""The memory that an event takes beside its topic and data."""

EVENTS_EARLY_BYTES_MAX = 4 << 20
"""Events that wait for earlier ones of their author. Beyond it a gap is given up at once. It is half of what is
kept, so that subscribers can still read them then."""

EVENTS_RECALLED_BYTES_MAX = 256 * 1024
"""One answer to a member that asks for what it missed: the next one follows when it asks again."""

EVENTS_RECALLED_FROM_MAX = 8
"""Members that are asked for what is missing, its author first, before it is given up."""

PUBLISHERS_WAITING_MAX = 10_000
"""Events whose publishers wait until another member has them."""

REQUESTS_GATHERING_MAX = 1000
"""Requests of one node that are not over."""

REQUESTS_HEARD_MAX = 10_000
"""Requests that subscribers of one node have not answered. Beyond it the oldest is forgotten, and its asker waits
in vain."""

ANSWERS_BYTES_MAX = 4 << 20
"""All answers to one request together. When there are more, the request is over."""

WITNESS_SORTED_MAX = 500
"""Entries that a witness looks at in one turn, of those that have come before their keyspace: some 10 ms."""
