//! Tests that need Ceph's S3 server.

mod s3;
