//! The program `opus-bench`, as a user runs it.

#![cfg(test)]

mod command;
mod sides;
