//! Bodies of the `/nodes` routes.
