//! The worker carries out long tasks. No other process talks to backup stores.
