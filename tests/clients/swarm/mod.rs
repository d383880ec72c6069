//! Tests of services and other swarm objects through both clients.

mod request_proxy;
mod security_options;
mod services;
mod tutorial;
mod update_flags;
