//! Real `opus-node` processes on loopback: what an operator starts, kills and asks.
//!
//! Ports are 0 and each test has a directory of its own. Waiting is for events; its limit, times
//! `OPUS_TIME_FACTOR`, is for hangs only, and no test asserts how long something took.

#![cfg(test)]

mod bench;
mod components;
mod crowd;
mod dicast;
mod discovery;
mod disk;
mod files;
mod hostile_peers;
mod hostile_programs;
mod invite;
mod keys;
mod life;
mod limits;
mod market;
mod overlays;
mod page;
mod prices;
mod releases;
mod restart;
mod services;
mod settings;
mod start;
mod state;
mod system;
mod tutorial;
mod usage;
mod wasm;
