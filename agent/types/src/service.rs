//! Bodies of the `/services` routes.
