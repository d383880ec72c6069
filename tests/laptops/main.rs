//! The client for Windows under Wine, against real agents, and the archives for laptops.

mod archives;
mod offline;
mod remote;
mod wine;
