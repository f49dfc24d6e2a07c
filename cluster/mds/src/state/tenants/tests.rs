//! Tenants in the state.
