//! The node as a service of the system.
