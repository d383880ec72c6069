//! Bodies of the `/volumes` routes.
