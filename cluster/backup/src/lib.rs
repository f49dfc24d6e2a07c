//! Backups of volumes in S3 or in a directory.
