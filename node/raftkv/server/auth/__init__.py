"""Authentication, authorization and auditing, shared by the HTTP and etcd APIs."""
