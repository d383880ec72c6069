//! Tests third-party clients such as docker against the API socket, alongside skep's own client.

mod both_clients;
mod containers;
mod hashing;
mod images;
mod labels;
mod libraries;
mod log_shipping;
mod logging;
mod networks;
mod node;
mod parity;
mod registry;
mod runtime;
mod shell;
mod smoke;
mod stack;
mod swarm;
mod terminal;
mod ui;
mod volumes;
