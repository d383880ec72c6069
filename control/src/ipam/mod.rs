//! IP address management for cluster networks: subnets, addresses and VNIs.

pub(crate) mod allocator;
