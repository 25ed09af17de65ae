//! Forwarding cores in a network with virtual time.

#![cfg(test)]

mod catch_up;
mod complete;
mod congestion;
mod disorder;
mod failover;
mod files;
mod groups;
mod holds;
mod hostile;
mod kept;
mod line;
mod multicast;
mod net;
mod parallel;
mod pieces;
mod plan_and_tree;
mod planned;
mod policy;
mod receipts;
mod restarts;
mod schedules;
mod sealed;
mod senders;
mod signed;
mod timed;
