//! Configs that are rendered from the service catalogue, and the edge routers that use them.

mod delivery;
mod routers;
mod under_load;
