//! Linux's `nvme-tcp` and nvme-cli against the portals of a cluster. Too slow for
//! `make test-system`.

mod soak {
    mod acceptance;
    mod capture;
    mod speed;
}
