//! Bodies of the `/images`, `/distribution` and `/skep/v1/bundles` routes.
