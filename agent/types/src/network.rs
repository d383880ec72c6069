//! Bodies of the `/networks` routes.
