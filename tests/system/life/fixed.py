"""Lists the lives that the tests play. Together they have every kind of step."""

LIVES = {
    "old-site-boots": "begin a; off a; recover b; protect b; off b; boot a; boot b; retire a",
    "rehearsal-and-clone": "begin a; recover b quiet; rehearse b; clone c; boot c",
    "files-later": "begin a archive; damage a quiet; destroy a; recover b to=1 later; protect b",
    "second-disaster-at-once": """
        begin a archive; lose_store S2; destroy a; recover b; protect b inherits; work b; destroy b busy=files
        recover c; protect c inherits
    """,
    "wrong-moment-first": """
        begin a; work a; work a; destroy a; recover b to=2; protect b; off b
        recover c to=4; protect c; boot b; off c; idle b seconds=130; boot c; take_over b
    """,
    "clone-outlives-production": "begin a; clone b; destroy a; boot b; prune b; recover c; protect c",
    "clone-boots-first": "begin a; clone b; off a; boot b; boot a; take_over a; prune a",
    "undecided-roll-back": "begin a; image a; roll_back a undecided; prune a; off a; recover b; protect b",
    "quiet-evening": """
        begin a; idle a quiet; recover b quiet; rehearse b; off b; off a; boot b; boot a
        clone c; boot c; prune c; detach c
    """,
    "cut-line": """
        begin a; cut a; lose_slot a; reconnect a; cut a; work a; recover b sorts interrupt=6; protect b; reconnect a
        destroy b; recover c to=4
    """,
    "upkeep-and-upgrade": """
        begin a released; undo a; empty_store S1; destroy a; recover b; protect b; upgrade b; replace_store S2
        prune b; scrub b; drill b; lose_store S3; snapshot b; return_store S3
    """,
    "stale-folder": """
        begin a archive; begin_recovery b; image a; roll_back a; destroy a; recover b later; protect b; finish_files b
    """,
    "old-site-after-fail-over": "begin a; off a; recover b; protect b; failover c; boot a; take_over a",
    "two-sites": """
        begin a forever; begin_recovery c; failover b; boot a; failback a; destroy a import; recover c; protect c
    """,
    "stores-change": "begin a buckets; rotate_keys a; overwrite a; fill_stores a",
    "sftp-store": """
        begin a; unmount_disk a; empty_store S1; prune a; scrub a; lose_store S2; destroy a; recover b; protect b
    """,
    "old-copies": """
        begin a; pin a; replace_store S2; rotate_keys a; undo a; drill a; destroy a; recover b; protect b
        pin b; scrub b
    """,
    "packs-are-lost": "begin a; lose_packs a; destroy a; recover b; protect b; prune b; scrub b",
    "application-changes": "begin a; add_folder a; save_often a; copy_database a; add_unlogged a; add_database a",
    "owner-after-upgrade": "begin a released; upgrade a; copy_database a",
    "new-cluster": "begin a; move_by_dump a; lose_segments a; destroy a; recover b; protect b",
    "machine-changes": "begin a; break_alerts a; jump_clock a; fill_disk a",
    "disaster-during-commits": "begin a tuned; destroy a busy=rows lag=S2,S3 lose=S1; recover b tuned; protect b",
    "disaster-during-uploads": """
        begin a; off a busy=files lag=S1,S2,S3; boot a; destroy a busy=files lag=S2 lose=S1 snapshot
        recover b; protect b; return_store S1; failover c busy=files
    """,
    "two-stores-away": """
        begin a; lose_store S1; lose_store S2 silent; off a; boot a; return_store S1
        lose_store S1 single; destroy a; return_store S1; recover b; protect b; return_store S2
    """,
    "full-stores": "begin a; fill_store S1; prune a; return_store S1; fill_store S3; destroy a; recover b; protect b",
    "pinned-copy-becomes-production": "begin a; pin a; destroy a; recover b pin; protect b",
    "own-folder-again": """
        begin a; damage a quiet; recover b reuse=a to=1; protect b; off b; recover c; protect c; change_master_key c
        off c; recover d reuse=b; protect d
    """,
    "old-keys": """
        begin a; off a; recover b; protect b; image b; rotate_keys b; boot a; roll_back b; take_over a
    """,
    "old-machine-after-new-store": "begin a; off a; lose_store S3; recover b; protect b; replace_store S3; boot a",
    "old-machine-after-new-key": "begin a; off a; recover b; protect b; change_master_key b; boot a; take_over a",
    "store-set-back": "begin a; image_store S1; roll_back_store S1; off a; lose_store S2; boot a",
    "store-set-back-after-prune": "begin a; image_store S2; pin a; roll_back_store S2; snapshot a; scrub a",
    "stores-set-back-unseen": """
        begin a; image_store S2; image_store S3; roll_back_store S2 unseen; roll_back_store S3; lose_store S1
    """,
    "unreadable-file": "begin a; litter_store S1 unreadable; off a; recover b; protect b; return_store S1",
    "stray-files": """
        begin a; litter_store S2 everywhere; litter_store S3 everywhere unreadable; prune a; off a; recover b; protect b
        return_store S3; scrub b
    """,
    "clone-from-before-a-dump": "begin a sftp; clone b; move_by_dump a; boot b; take_over b",
    "old-site-from-before-a-dump": """
        begin a sftp; off a; recover b; protect b; boot a; move_by_dump b; take_over a; destroy b; take_over a back
    """,
    "attack": "begin a keeps versions; survive_attack b lose=S1; destroy b; recover c",
    "emergency-desk": """
        begin a; connect_desk a; clone b; boot b; recover c; rehearse c; cut a; off b; off c
        recover d; protect d; reconnect a; destroy d; off a; boot a; recover e; protect e
    """,
}
