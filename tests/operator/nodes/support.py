"""A node's status, as the operator receives it."""

STATUS = {
    "name": "demo-0",
    "member_id": "00000000000000aa",
    "cluster_id": None,
    "state": "uninitialised",
    "role": "follower",
    "term": 0,
    "leader": None,
    "leader_name": None,
    "version": "2.0.0",
    "a_field_of_a_later_version": 1,
}
