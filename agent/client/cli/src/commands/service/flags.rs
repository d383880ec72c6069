//! The flag tables of `service create` and `service update`.

/// Flags shared by both commands.
pub(super) const SHARED: &str = "\
# Service
d detach bool Do not wait for the service to converge
q quiet bool Suppress progress output
. replicas uint Number of tasks
. replicas-max-per-node uint Maximum number of tasks per node (0 for no limit)
. max-concurrent uint Maximum number of a job's tasks that run concurrently
. endpoint-mode string Endpoint mode: vip or dnsrr
. with-registry-auth bool Send registry credentials to the nodes
. no-resolve-image bool Do not resolve the image's digest and platforms
# Container
u user string User name or UID (user[:group])
w workdir string Working directory inside the container
. entrypoint command Override the image's entrypoint
. hostname string Container host name
. init bool Run a small init that reaps processes
. isolation string Isolation technology
. credential-spec credential-spec Credential specification (Windows)
. read-only bool Mount the root file system read-only
. privileged bool Give all of the node's devices and capabilities (skep extension)
t tty bool Allocate a pseudo-TTY
. stop-grace-period duration Time to wait before killing a container (default 10s)
. stop-signal string Signal to stop the container
. cap-add list Add a Linux capability
. cap-drop list Drop a Linux capability
. log-driver string Logging driver
. log-opt list Logging driver option (key=value)
. oom-score-adj int OOM score adjustment (-1000 to 1000)
# Resources
. limit-cpu decimal CPU limit
. limit-memory bytes Memory limit
. limit-pids int Maximum number of processes (0 for no limit)
. reserve-cpu decimal CPUs to reserve on the node
. reserve-memory bytes Memory to reserve on the node
# Restart
. restart-condition string When to restart a task: none, on-failure or any (default)
. restart-delay duration Delay between restart attempts (default 5s)
. restart-max-attempts uint Maximum number of restarts (0 for no limit)
. restart-window duration Window in which restart attempts are counted (0 for no limit)
# Update
. update-parallelism uint Maximum number of tasks updated at once (default 1, 0 for all)
. update-delay duration Delay between task updates
. update-monitor duration Time to monitor each updated task for failure (default 5s)
. update-failure-action string Action on update failure: pause (default), continue or rollback
. update-max-failure-ratio float Fraction of tasks that may fail during an update (0 to 1)
. update-order string Update order: stop-first (default) or start-first
. rollback-parallelism uint Maximum number of tasks rolled back at once (default 1, 0 for all)
. rollback-delay duration Delay between task rollbacks
. rollback-monitor duration Time to monitor each rolled-back task for failure (default 5s)
. rollback-failure-action string Action on rollback failure: pause (default) or continue
. rollback-max-failure-ratio float Fraction of tasks that may fail during a rollback (0 to 1)
. rollback-order string Rollback order: stop-first (default) or start-first
# Health
. health-cmd string Command to run to check health
. health-interval duration Time between health checks
. health-timeout duration Maximum duration of one health check
. health-retries int Consecutive failures needed to report unhealthy
. health-start-period duration Startup period during which failures do not count
. health-start-interval duration Time between health checks during the startup period
. no-healthcheck bool Disable the image's health check";

pub(super) const CREATE: &str = "\
# Service
. name string Name of the service
. mode string Service mode: replicated (default), global, replicated-job or global-job
l label label Set a service label
. constraint list Placement constraint (node.role==worker, node.labels.a!=b)
. placement-pref pref Placement preference (spread=node.labels.zone)
. network network Network to join (name, or name=…,alias=…)
p publish port Publish a port (8080:80, or published=…,target=…,mode=host)
# Container
. container-label label Set a container label
e env env Set an environment variable
. env-file list Read environment variables from a file
. group list Additional group to join
. host host Add an entry to /etc/hosts (name:ip)
. dns address DNS server
. dns-option list DNS resolver option
. dns-search list DNS search domain
. mount mount Add a mount (type=…,source=…,target=…)
. secret list Secret to mount (name, or source=…,target=…,mode=…)
. config list Config to mount (name, or source=…,target=…,mode=…)
. sysctl list Kernel parameter (name=value)
. device list Add a device of the node (/dev/a[:/dev/b][:rwm]; skep extension)
. ulimit ulimit Resource limit (name=soft[:hard])
# Resources
. generic-resource resource Generic resource to reserve (KIND=N)";

pub(super) const UPDATE: &str = "\
# Service
. image string Image to run
. args command Command and arguments
. force bool Replace the tasks even if nothing changed
. prefetch bool Wait until the nodes have the image before updating (skep extension)
. rollback bool Roll back to the previous specification
. label-add label Add or update a service label
. label-rm list Remove a service label
. constraint-add list Add a placement constraint
. constraint-rm list Remove a placement constraint
. placement-pref-add pref Add a placement preference
. placement-pref-rm pref Remove a placement preference
. network-add network Add a network
. network-rm list Remove a network
. publish-add port Add or update a published port
. publish-rm port Remove a published port by its target port
# Container
. container-label-add label Add or update a container label
. container-label-rm list Remove a container label
. env-add env Add or update an environment variable
. env-rm list Remove an environment variable
. group-add list Add a supplementary group
. group-rm list Remove a supplementary group
. host-add host Add an entry to /etc/hosts (name:ip)
. host-rm list Remove an entry from /etc/hosts (name:ip, or name)
. dns-add address Add a DNS server
. dns-rm list Remove a DNS server
. dns-option-add list Add a DNS resolver option
. dns-option-rm list Remove a DNS resolver option
. dns-search-add list Add a DNS search domain
. dns-search-rm list Remove a DNS search domain
. mount-add mount Add or update a mount
. mount-rm list Remove a mount by its target path
. secret-add list Add a secret
. secret-rm list Remove a secret
. config-add list Add a config
. config-rm list Remove a config
. sysctl-add list Add or update a kernel parameter
. sysctl-rm list Remove a kernel parameter
. device-add list Add or update a device (skep extension)
. device-rm list Remove a device by its path in the container
. ulimit-add ulimit Add or update a resource limit
. ulimit-rm list Remove a resource limit
# Resources
. generic-resource-add resource Add a generic resource to reserve (KIND=N)
. generic-resource-rm list Remove a generic resource";
