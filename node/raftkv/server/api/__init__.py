"""What the HTTP API and etcd's API share, so that their handlers only translate.

- `service`: the operations. A node has one `Service`.
- `paging`: reading a range page by page, with permits. Handlers use `Service.pager`.
- `authorization`: the permission checks that wait or repeat. Handlers use `Service.authorizer`.
- `replies`: the result of a read, and the error for a failed request.
- `serving`: whether the node can serve; `availability` follows that for a listener.
- `hub`, `feeds`, `watches`, `change_pages`, `range_index`: watches.
- `counts`, `search`: counting and searching large ranges.
- `new_cluster`: starting again from a backup, or from one surviving member.
- `settings`, `process_state`: what the process provides, once and continuously.
"""
