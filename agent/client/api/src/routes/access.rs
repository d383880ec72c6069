//! The routes of the keys with which other computers reach the swarm.

use crate::{Client, Query, RequestResult, percent_encode};
use skep_model::access_key::AccessKey;

const PATH: &str = "/skep/v1/access";

impl Client {
    pub fn access_keys(&self) -> RequestResult<Vec<AccessKey>> {
        self.get_as(PATH)
    }

    pub fn create_access_key(&self, key: &AccessKey) -> RequestResult<()> {
        self.post_as(PATH, key)
    }

    /// Without `force`, the leader keeps the last admin key.
    pub fn remove_access_key(&self, name: &str, force: bool) -> RequestResult<()> {
        let path = format!("{PATH}/{}", percent_encode(name));
        let query = Query::new().flag("force", force);
        self.delete(&query.append_to(&path)).map(drop)
    }
}
