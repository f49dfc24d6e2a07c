//! Trust between hosts: certificates, the policy of a cluster, and connections whose other end is known.
