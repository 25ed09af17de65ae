//! The protocols and the scenario files in the simulator.

#![cfg(test)]

mod adversity;
mod dicast;
mod exchange;
mod files;
mod hierarchy;
mod live;
mod market;
mod relay;
mod scenarios;
