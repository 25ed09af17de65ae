//! Tests of real `opus-node` processes on loopback, as an operator uses them.
//!
//! Each test uses ephemeral ports and its own directory. Tests wait for conditions and never assert
//! durations. Their timeouts, scaled by `OPUS_TIME_FACTOR`, only detect hangs.

#![cfg(test)]

mod audiences;
mod bench;
mod boundaries;
mod cli;
mod clients;
mod closed;
mod complete;
mod components;
mod crowd;
mod defaults;
mod dicast;
mod discovery;
mod disk;
mod feeds;
mod files;
mod forward;
mod gateway;
mod groups;
mod hostile_peers;
mod hostile_programs;
mod hosting;
mod interface;
mod interruptions;
mod invite;
mod keys;
mod lifecycle;
mod limits;
mod market;
mod names;
mod other_wires;
mod outgoing;
mod overlays;
mod page;
mod permits;
mod prices;
mod releases;
mod restart;
mod rollouts;
mod sealing;
mod services;
mod settings;
mod share;
mod start;
mod state;
mod stores;
mod streams;
mod system;
mod transfers;
mod tutorial;
mod usage;
mod wasm;
