//! Audiences, groups, guests and names in a closed network.
