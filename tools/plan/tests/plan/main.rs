//! The program `opus-plan`, as a user runs it.

#![cfg(test)]

mod allocate;
mod common;
mod overlay;
mod protocol;
mod relay;
mod reliability;
