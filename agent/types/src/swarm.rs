//! Bodies of the `/swarm` routes.
