//! Every route, with the least role that may use it. A route without a row is refused.
//!
//! A row that ends with `internal` is a route between skep's own programs. The manual leaves it out,
//! and it may change once no supported version uses it. Users' programs may rely on all others.

use skep_model::access_key::Role;

/// The least `--worker-access` with which a worker may use a route on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Workers {
    Full,
    Read,
    /// Like `Full`, except for an agent's own requests, whose paths have no API version.
    Own,
    /// Like `Read`, with the same exception.
    ReadOrOwn,
    /// Any worker, because the signature of a bundle or of an order authorizes the change.
    Any,
}

pub(super) struct Row {
    pub(super) method: &'static str,
    pub(super) pattern: &'static str,
    pub(super) role: Role,
    pub(super) workers: Workers,
    #[cfg(test)]
    pub(super) section: &'static str,
    #[cfg(test)]
    pub(super) summary: &'static str,
    #[cfg(test)]
    pub(super) is_internal: bool,
}

macro_rules! rows {
    (@is_internal) => { false };
    (@is_internal internal) => { true };
    ($($section:literal { $($method:ident $pattern:literal $role:ident $workers:ident $summary:literal $($mark:ident)?;)* })*) => {
        &[$($(Row {
            method: stringify!($method),
            pattern: $pattern,
            role: Role::$role,
            workers: Workers::$workers,
            #[cfg(test)]
            section: $section,
            #[cfg(test)]
            summary: $summary,
            #[cfg(test)]
            is_internal: rows!(@is_internal $($mark)?),
        },)*)*]
    };
}

/// A handler of a route below `Admin` must redact its response unless `Origin::is_trusted`.
pub(super) static ROWS: &[Row] = rows! {
    "The node" {
        GET "/_ping" Reader Full "Check that the agent answers";
        HEAD "/_ping" Reader Full "The same, without a body";
        GET "/version" Reader Full "Show the agent's version";
        GET "/info" Reader Full "Describe the node";
        GET "/system/df" Reader Full "Show the disk usage";
        GET "/events" Reader Read "Stream events";
        POST "/skep/v1/clock" Admin Full "Set the node's clock";
        POST "/skep/v1/blink" Operator Full "Make the board's LED flash";
        POST "/skep/v1/shell" Admin Full "Run a root shell on the board's own system" internal;
        POST "/auth" Admin Full "Check a registry login";
    }
    "The swarm" {
        GET "/swarm" Reader ReadOrOwn "Inspect the swarm";
        POST "/swarm/init" Admin Full "Create a swarm";
        POST "/swarm/join" Admin Full "Join a swarm";
        POST "/swarm/leave" Admin Full "Leave the swarm";
        POST "/swarm/update" Admin Full "Change settings, tokens or the CA";
        POST "/swarm/unlock" Admin Full "Unlock a manager";
        GET "/swarm/unlockkey" Admin Full "Show the unlock key";
        GET "/skep/v1/swarm/join-tokens/{role}" Admin Full "Show what is left of a token's limits";
        GET "/skep/v1/swarm/backup" Admin Full "Download a backup" internal;
        GET "/skep/v1/swarm/takeover" Admin Full "Say what a takeover by this manager would do" internal;
        POST "/skep/v1/swarm/takeover" Admin Full "Make this manager the only one" internal;
        GET "/skep/v1/swarm/backup/images" Admin Full "List the images that a backup needs" internal;
        POST "/skep/v1/swarm/backup/images" Admin Full "Fetch one of them to this manager" internal;
        POST "/skep/v1/swarm/backup/archive" Admin Full "Download a backup's images" internal;
        GET "/skep/v1/swarm/backup/outline" Admin Full "List the tags and blobs of one of those images" internal;
        GET "/skep/v1/swarm/backup/schedule" Admin Full "Show the nightly backup";
        POST "/skep/v1/swarm/backup/schedule" Admin Full "Set, start or end the nightly backup" internal;
        GET "/skep/v1/backups/directory" Admin Full "Describe a directory of this node for nightly backups" internal;
        GET "/skep/v1/backups/file" Admin Full "Download a file of those backups" internal;
        POST "/skep/v1/backups/file" Admin Full "Upload one" internal;
        DELETE "/skep/v1/backups/file" Admin Full "Remove one" internal;
        GET "/skep/v1/swarm/backup/volumes" Admin Full "List the volumes that a backup needs" internal;
        GET "/skep/v1/swarm/backup/recording" Admin Full "Download one instant of some of them" internal;
        POST "/skep/v1/swarm/backup/recording" Admin Full "Download only what has changed in them" internal;
        GET "/skep/v1/swarm/backup/latest" Reader Read "Show the last backup's age";
        POST "/skep/v1/swarm/backup/latest" Admin Full "Record that a backup was written" internal;
        POST "/skep/v1/swarm/restore" Admin Full "Restore a backup" internal;
        POST "/skep/v1/swarm/restore/begin" Admin Full "Begin to restore a backup with volumes" internal;
        POST "/skep/v1/swarm/restore/volumes" Admin Full "Upload some of its volumes" internal;
        POST "/skep/v1/swarm/restore/finish" Admin Full "Create its volumes and its swarm" internal;
        POST "/skep/v1/swarm/restore/cancel" Admin Full "Delete its uploaded volumes" internal;
        GET "/skep/v1/data" Reader Full "List the paths and restore points with data";
        GET "/skep/v1/data/sources" Admin Full "Look for the sources of read-only mounts on a node" internal;
        POST "/skep/v1/data/replace/look" Admin Full "Describe what a node has in the place of a backup's data" internal;
        POST "/skep/v1/data/replace/begin" Admin Full "Begin to put a backup's data on a node of a running swarm" internal;
        POST "/skep/v1/data/replace/stage" Admin Full "Upload some of that data" internal;
        POST "/skep/v1/data/replace/fetch" Admin Full "Have a node fetch restore points in its place" internal;
        POST "/skep/v1/data/replace/finish" Admin Full "Put it in place" internal;
        POST "/skep/v1/data/replace/cancel" Admin Full "Delete what was uploaded" internal;
        POST "/skep/v1/data/restore" Admin Full "Have the leader finish a restore whose data is uploaded" internal;
        GET "/skep/v1/data/restore" Admin Full "Show that restore's progress" internal;
        DELETE "/skep/v1/data/restore" Admin Full "Forget it once it has ended" internal;
        GET "/skep/v1/swarm/position" Reader Own "Show this node's log position" internal;
        GET "/skep/v1/swarm/position/leader" Reader Full "Show the leader's log position" internal;
        GET "/skep/v1/history" Reader Full "Merge the histories of all nodes";
        GET "/skep/v1/history/node" Reader Read "Read one node's history" internal;
        GET "/skep/v1/overview" Reader Read "Stream nodes, services and tasks";
        GET "/skep/v1/addresses" Reader Full "List floating addresses";
        GET "/skep/v1/conditions" Reader Read "List what is wrong with the swarm";
        POST "/skep/v1/alerts" Admin Full "Set the webhook and the heartbeat URL";
        POST "/skep/v1/alerts/test" Operator Full "Send a test alert and a heartbeat";
        POST "/skep/v1/alerts/sent" Admin Full "Have the leader resolve alerts" internal;
        GET "/skep/v1/catalog" Admin Own "Get the catalogue for a node's tasks" internal;
        GET "/skep/v1/data-path" Reader Full "Test the overlay's path to each node";
        GET "/skep/v1/data-path/echo" Reader Read "Take part in that test" internal;
    }
    "Access keys" {
        GET "/skep/v1/access" Admin Full "List access keys";
        POST "/skep/v1/access" Admin Full "Register an access key" internal;
        DELETE "/skep/v1/access/{name}" Admin Full "Revoke an access key";
    }
    "Nodes" {
        GET "/nodes" Reader Read "List nodes";
        GET "/nodes/{id}" Reader Read "Inspect a node";
        POST "/nodes/{id}/update" Operator Full "Update a node; an operator only its availability";
        DELETE "/nodes/{id}" Admin Full "Remove a node";
        GET "/skep/v1/nodes" Reader Full "List the nodes as this one sees them";
        POST "/skep/v1/nodes/prune" Admin Full "Remove the workers that are down";
        GET "/skep/v1/nodes/{id}/report" Reader Full "Describe a node's machine";
        GET "/skep/v1/nodes/{id}/logs" Operator Full "Stream the log of a node's agent";
        POST "/skep/v1/nodes/{id}/reboot" Operator Full "Reboot a node's machine";
        POST "/skep/v1/nodes/{id}/poweroff" Admin Full "Halt a node's machine";
        POST "/skep/v1/reboots" Admin Full "Ask the leader before a reboot" internal;
        GET "/skep/v1/vitals" Reader Read "Measure nodes' machines";
    }
    "Upgrades" {
        GET "/skep/v1/upgrade" Reader Full "Show the upgrade's progress";
        POST "/skep/v1/upgrade" Admin Full "Start an upgrade" internal;
        POST "/skep/v1/upgrade/archives/{digest}" Admin Full "Upload a release archive" internal;
        POST "/skep/v1/upgrade/verify" Admin Full "Verify a release's signature" internal;
        POST "/skep/v1/upgrade/resume" Admin Full "Resume the upgrade" internal;
        POST "/skep/v1/upgrade/cancel" Admin Full "Cancel the upgrade" internal;
        POST "/skep/v1/upgrade/order" Admin Full "Tell a node to upgrade" internal;
    }
    "The boards' systems" {
        GET "/skep/v1/os" Reader Full "List each board's model, system and kernel";
        GET "/skep/v1/os/inventory" Reader Full "The same for this board" internal;
        GET "/skep/v1/os/update" Reader Full "Show the OS update's progress";
        POST "/skep/v1/os/update" Admin Full "Start an OS update" internal;
        POST "/skep/v1/os/update/resume" Admin Full "Resume the OS update" internal;
        POST "/skep/v1/os/update/cancel" Admin Full "Cancel the OS update" internal;
        POST "/skep/v1/os/order" Admin Full "Give a board its OS release" internal;
    }
    "Services and tasks" {
        GET "/services" Reader Read "List services";
        POST "/services/create" Admin Full "Create a service";
        GET "/services/{id}" Reader Read "Inspect a service";
        POST "/services/{id}/update" Operator Full "Update a service; an operator only scales or restarts";
        DELETE "/services/{id}" Admin Full "Remove a service";
        GET "/services/{id}/logs" Operator Full "Stream a service's logs";
        GET "/tasks" Reader Read "List tasks";
        GET "/tasks/{id}" Reader Read "Inspect a task";
        GET "/tasks/{id}/logs" Operator Full "Stream a task's log";
        GET "/skep/v1/services/{id}/logs" Operator Full "List the sources of a service's logs" internal;
        POST "/skep/v1/services/{id}/accept-data" Admin Full "Let a service start on the data that is there now" internal;
        GET "/skep/v1/tasks/{id}/logs" Operator Full "List the source of a task's log" internal;
        GET "/skep/v1/containers/{id}/logs" Operator Full "Stream one such source" internal;
        GET "/skep/v1/places/{id}" Reader Full "Find the node of a task or container" internal;
    }
    "Stacks and bundles" {
        GET "/skep/v1/stacks/{name}" Reader Full "Show a stack's revisions and progress";
        GET "/skep/v1/stacks/{name}/timeline" Reader Full "List its releases, restore points, backups, failovers and kept files";
        GET "/skep/v1/kept-files" Admin Full "List the files that this node has set aside" internal;
        POST "/skep/v1/stacks/{name}/deploy" Admin Full "Deploy a stack" internal;
        POST "/skep/v1/stacks/{name}/rollback" Admin Full "Roll a stack back";
        POST "/skep/v1/stacks/{name}/start" Operator Full "Start services of a project" internal;
        POST "/skep/v1/stacks/{name}/stop" Operator Full "Stop services of a project" internal;
        POST "/skep/v1/stacks/{name}/restart" Operator Full "Restart services of a project" internal;
        POST "/skep/v1/stacks/{name}/scale" Operator Full "Scale services of a project" internal;
        POST "/skep/v1/stacks/{name}/kill" Admin Full "Kill the containers of services of a project" internal;
        POST "/skep/v1/stacks/{name}/down" Admin Full "Remove services of a project" internal;
        POST "/skep/v1/stacks/{name}/status" Reader Full "Show how far an operation is" internal;
        POST "/skep/v1/stacks/{name}/images" Admin Full "Fetch a stack's images to this node" internal;
        POST "/skep/v1/stacks/{name}/files" Admin Full "Store a project's Compose files and env files for its backups" internal;
        GET "/skep/v1/directory" Admin Full "Identify a directory of this node" internal;
        GET "/skep/v1/packed-credentials" Reader Full "List the credentials among services' packed files" internal;
        POST "/skep/v1/bundles/deploy" Admin Any "Deploy a bundle; a restricted worker only a signed one" internal;
        POST "/skep/v1/bundles" Admin Full "Load a bundle's images" internal;
        POST "/skep/v1/bundles/secrets/check" Admin Full "Check that a bundle's secrets decrypt" internal;
        POST "/skep/v1/bundles/passphrase" Admin Full "Replace the passphrase of bundles' secrets" internal;
        GET "/skep/v1/bundles/marker" Admin Any "Ask whether a bundle was deployed" internal;
        POST "/skep/v1/site" Admin Full "Make the swarm a site" internal;
        DELETE "/skep/v1/site" Admin Full "End that" internal;
        GET "/skep/v1/site/status" Admin Any "For a stick: show what the site's order needs" internal;
        POST "/skep/v1/site/order" Admin Any "For a stick: store a signed order" internal;
        POST "/skep/v1/site/blob" Admin Any "For a stick: store a file that the order names" internal;
        POST "/skep/v1/site/report" Admin Any "For a stick: get a sealed report" internal;
        POST "/skep/v1/blobs/missing" Admin Full "Ask which blobs an upload must contain" internal;
        POST "/skep/v1/blobs/begun" Admin Full "Ask where an upload resumes" internal;
        GET "/skep/v1/blobs/{digest}" Admin Full "Download a blob" internal;
        GET "/skep/v1/blobs/{digest}/chunks" Admin Full "List a layer's chunks" internal;
    }
    "Secrets and configs" {
        GET "/secrets" Admin Full "List secrets";
        POST "/secrets/create" Admin Full "Create a secret";
        GET "/secrets/{id}" Admin Full "Inspect a secret";
        POST "/secrets/{id}/update" Admin Full "Change a secret's labels";
        DELETE "/secrets/{id}" Admin Full "Remove a secret";
        GET "/configs" Admin Full "List configs";
        POST "/configs/create" Admin Full "Create a config";
        GET "/configs/{id}" Admin Full "Inspect a config";
        POST "/configs/{id}/update" Admin Full "Change a config's labels";
        DELETE "/configs/{id}" Admin Full "Remove a config";
    }
    "Containers" {
        GET "/containers/json" Reader Full "List containers";
        GET "/skep/v1/task-containers" Reader Full "List the containers of this node's tasks, for a project's socket on another node" internal;
        GET "/skep/v1/task-containers/events" Admin Full "Stream their events" internal;
        POST "/containers/create" Admin Full "Create a container";
        POST "/containers/prune" Admin Full "Remove stopped containers";
        GET "/containers/{id}/json" Reader Full "Inspect a container";
        GET "/containers/{id}/stats" Reader Full "Stream a container's resource usage";
        GET "/containers/{id}/logs" Operator Full "Stream a container's log";
        GET "/containers/{id}/top" Admin Full "List a container's processes";
        GET "/containers/{id}/changes" Admin Full "List a container's changed files";
        GET "/containers/{id}/export" Admin Full "Download a container's file system";
        HEAD "/containers/{id}/archive" Admin Full "Describe a path in a container";
        GET "/containers/{id}/archive" Admin Full "Copy files out of a container";
        PUT "/containers/{id}/archive" Admin Full "Copy files into a container";
        GET "/skep/v1/containers/{id}/written-files" Admin Full "List what a container wrote into its project mounts" internal;
        POST "/skep/v1/containers/{id}/fetched-files" Admin Full "Record which of those files the project has got" internal;
        POST "/containers/{id}/start" Admin Full "Start a container";
        POST "/containers/{id}/stop" Admin Full "Stop a container";
        POST "/containers/{id}/restart" Admin Full "Restart a container";
        POST "/containers/{id}/kill" Admin Full "Send a container a signal";
        POST "/containers/{id}/pause" Admin Full "Freeze a container";
        POST "/containers/{id}/unpause" Admin Full "Thaw a container";
        POST "/containers/{id}/rename" Admin Full "Rename a container";
        POST "/containers/{id}/update" Admin Full "Change a container's limits";
        POST "/containers/{id}/wait" Admin Full "Wait for a container's exit";
        POST "/containers/{id}/attach" Admin Full "Attach to a container";
        POST "/containers/{id}/resize" Admin Full "Resize a container's terminal";
        DELETE "/containers/{id...}" Admin Full "Remove a container or a link";
        POST "/containers/{id}/exec" Admin Full "Create an exec";
        POST "/exec/{id}/start" Admin Full "Start an exec";
        POST "/exec/{id}/resize" Admin Full "Resize an exec's terminal";
        GET "/exec/{id}/json" Admin Full "Inspect an exec";
    }
    "Images" {
        GET "/images/json" Reader Full "List images";
        GET "/images/{name...}/json" Admin Full "Inspect an image";
        GET "/images/{name...}/history" Admin Full "Show an image's history";
        GET "/images/{name...}/get" Admin Full "Save an image";
        GET "/images/get" Admin Full "Save several images";
        GET "/images/search" Admin Full "Search a registry";
        POST "/images/create" Admin Full "Pull or import an image";
        POST "/images/load" Admin Full "Load images";
        POST "/skep/v1/docker/copy-image" Admin Full "Load an image of the Docker daemon on the node's machine" internal;
        POST "/images/prune" Admin Full "Remove unused images";
        POST "/images/{name...}/tag" Admin Full "Tag an image";
        POST "/images/{name...}/push" Admin Full "Push an image";
        DELETE "/images/{name...}" Admin Full "Remove an image";
        POST "/commit" Admin Full "Create an image from a container";
        GET "/distribution/{name...}/json" Admin Full "Resolve an image's digest";
        GET "/skep/v1/images/copies" Reader Full "List the copies of the swarm's images";
        POST "/skep/v1/images/loads" Admin Full "Ask which images some tags mean in the swarm" internal;
        POST "/skep/v1/images/prefetch" Admin Full "Send images to nodes";
        POST "/skep/v1/images/verify" Admin Full "Verify this node's images";
    }
    "Networks" {
        GET "/networks" Reader Full "List networks";
        POST "/networks/create" Admin Full "Create a network";
        POST "/networks/prune" Admin Full "Remove unused networks";
        GET "/networks/{id}" Reader Full "Inspect a network";
        DELETE "/networks/{id}" Admin Full "Remove a network";
        POST "/networks/{id}/connect" Admin Full "Connect a container";
        POST "/networks/{id}/disconnect" Admin Full "Disconnect a container";
        GET "/skep/v1/networks" Reader ReadOrOwn "List the swarm's networks" internal;
        POST "/skep/v1/networks" Admin Full "Create a swarm network" internal;
        DELETE "/skep/v1/networks/{id}" Admin Full "Remove a swarm network" internal;
        POST "/skep/v1/attachments" Admin Own "Allocate a container's overlay address" internal;
        DELETE "/skep/v1/attachments/{id}" Admin Own "Release that address" internal;
    }
    "Volumes" {
        GET "/volumes" Reader Full "List volumes";
        POST "/volumes/create" Admin Full "Create a volume";
        POST "/volumes/prune" Admin Full "Remove unused volumes";
        GET "/volumes/{name}" Reader Full "Inspect a volume";
        DELETE "/volumes/{name}" Admin Full "Remove a volume";
        POST "/skep/v1/docker/survey" Admin Full "List what the Docker daemon on the node's machine has of a project" internal;
        POST "/skep/v1/docker/copy-volume" Admin Full "Copy a volume of that daemon" internal;
        GET "/skep/v1/volumes" Reader Full "List which nodes hold which volumes";
        GET "/skep/v1/volumes/{name}/export-point" Admin Full "Export a restore point" internal;
        POST "/skep/v1/volumes/{name}/remove" Admin Full "Remove the local volume of any node" internal;
        GET "/skep/v1/volumes/{name}/holder" Admin Full "Find the node for an export or import" internal;
        GET "/skep/v1/volumes/{name}/export" Admin Full "Download a volume" internal;
        GET "/skep/v1/replicated-volumes" Reader Read "Show replicated volumes";
        POST "/skep/v1/replicated-volumes" Admin Full "Change a replicated volume" internal;
        POST "/skep/v1/replicated-volumes/sync" Admin Full "Update or verify its replicas" internal;
        GET "/skep/v1/replicated-volumes/points" Reader Read "List a volume's restore points";
        GET "/skep/v1/replicated-volumes/own-points" Reader Full "List those on this node" internal;
        POST "/skep/v1/replicated-volumes/points/verify" Admin Full "Read every byte of the points" internal;
        POST "/skep/v1/replicated-volumes/own-points/verify" Admin Full "The same, on this node" internal;
        POST "/skep/v1/replicated-volumes/restore" Admin Full "Return a volume or a stack to restore points" internal;
        GET "/skep/v1/replicated-volumes/users" Reader Full "Count its containers on this node" internal;
    }
    "Docker's routes for what skep lacks" {
        POST "/build" Admin Full "Not supported";
        POST "/build/prune" Admin Full "Does nothing";
        POST "/session" Admin Full "Not supported";
        POST "/grpc" Admin Full "Not supported";
        GET "/containers/{id}/attach/ws" Admin Full "Not supported";
        PUT "/volumes/{name}" Admin Full "Not supported";
        GET "/plugins" Reader Full "An empty list";
        GET "/plugins/{name...}/json" Reader Full "Never found";
        DELETE "/plugins/{name...}" Admin Full "Never found";
        GET "/plugins/privileges" Admin Full "Not supported";
        POST "/plugins/pull" Admin Full "Not supported";
        POST "/plugins/create" Admin Full "Not supported";
        POST "/plugins/{name...}/enable" Admin Full "Not supported";
        POST "/plugins/{name...}/disable" Admin Full "Not supported";
        POST "/plugins/{name...}/upgrade" Admin Full "Not supported";
        POST "/plugins/{name...}/push" Admin Full "Not supported";
        POST "/plugins/{name...}/set" Admin Full "Not supported";
    }
};
