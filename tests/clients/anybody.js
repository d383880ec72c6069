// Another client's view: dockerode against the node at DOCKER_HOST.
//
// What it sends is JSON of the caller's own making, and what comes back must be
// the same. Run by libraries.rs; ends with 1 when something is not as it should be.
'use strict';

const assert = require('assert/strict');
const { PassThrough } = require('stream');
const Docker = require('dockerode');

const docker = new Docker({ socketPath: process.env.DOCKER_HOST.replace('unix://', '') });
const IMAGE = 'busybox:latest';

// At most a minute, as the machine may be busy.
async function until(what, probe) {
  for (let tries = 0; tries < 600; tries += 1) {
    const found = await probe();
    if (found) return found;
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
  throw new Error(`waited in vain: ${what}`);
}

// Every member that was sent is there, with the same value.
function holds(found, sent, path = '') {
  for (const [name, value] of Object.entries(sent)) {
    const at = `${path}.${name}`;
    if (value && typeof value === 'object' && !Array.isArray(value)) {
      assert(found[name], at);
      holds(found[name], value, at);
    } else {
      assert.deepEqual(found[name], value, at);
    }
  }
}

async function text(stream) {
  const chunks = [];
  for await (const chunk of stream) chunks.push(chunk);
  return Buffer.concat(chunks).toString();
}

// The leader also writes new versions, such as for each step of a rollout.
function updateCurrent(object, body, query = {}) {
  return until('the update has the current version', async () => {
    const { Version } = await object.inspect();
    try {
      await object.update({ _query: { version: Version.Index, ...query }, _body: body });
      return true;
    } catch (error) {
      assert.match(error.message, /update out of sequence/);
      return false;
    }
  });
}

// Changes some of the swarm's spec, or asks for new tokens and keys.
async function changeSwarm(changes) {
  const { Version, Spec } = await docker.swarmInspect();
  await docker.swarmUpdate({ version: Version.Index, ...Spec, ...changes });
  return docker.swarmInspect();
}

async function aSwarm() {
  const pools = { DefaultAddrPool: ['10.50.0.0/16'], SubnetSize: 26 };
  await docker.swarmInit({ ListenAddr: '0.0.0.0:2377', AdvertiseAddr: 'eth0', ...pools });
  holds(await docker.swarmInspect(), pools);
  const network = await docker.createNetwork({ Name: 'pooled', Driver: 'overlay' });
  assert.match((await network.inspect()).IPAM.Config[0].Subnet, /^10\.50\.\d+\.\d+\/26$/);
  await network.remove();
  const changed = { Labels: { place: 'shelf' } };
  const { JoinTokens: before } = await changeSwarm(changed);
  const { JoinTokens: after, Spec: kept } = await changeSwarm({ rotateWorkerToken: true });
  holds(kept, changed);
  assert.notEqual(after.Worker, before.Worker);
  assert.equal(after.Manager, before.Manager);
  const [node] = await docker.listNodes();
  const spec = { Role: 'manager', Availability: 'active', Labels: { disk: 'ssd' } };
  await updateCurrent(docker.getNode(node.ID), spec);
  holds(await docker.getNode(node.ID).inspect(), { Spec: spec });
}

async function whatServicesShare() {
  const network = await docker.createNetwork({
    Name: 'front', Driver: 'overlay', Attachable: true, Labels: { k: 'v' },
    IPAM: { Config: [{ Subnet: '10.40.0.0/24' }] },
  });
  holds(await network.inspect(), { Name: 'front', Attachable: true, Labels: { k: 'v' } });
  const data = Buffer.from('content').toString('base64');
  const secret = await docker.createSecret({ Name: 'word', Labels: {}, Data: data });
  const config = await docker.createConfig({ Name: 'page', Labels: {}, Data: data });
  assert.equal((await secret.inspect()).Spec.Data, undefined);
  assert.equal((await config.inspect()).Spec.Data, data);
  return { network, secret, config };
}

async function aService({ network, secret, config }) {
  const file = { UID: '0', GID: '0', Mode: 0o444 };
  const sent = {
    Name: 'web',
    TaskTemplate: {
      ContainerSpec: {
        Image: IMAGE,
        Command: ['sh', '-c', 'cat /run/secrets/word /page; echo; exec sleep 1000'],
        StopSignal: 'KILL',
        Secrets: [{ File: { Name: 'word', ...file }, SecretID: secret.id, SecretName: 'word' }],
        Configs: [{ File: { Name: '/page', ...file }, ConfigID: config.id, ConfigName: 'page' }],
      },
      Resources: { Limits: { MemoryBytes: 64 << 20 }, Reservations: { NanoCPUs: 1000000 } },
      Networks: [{ Target: network.id, Aliases: ['www'] }],
    },
    Mode: { Replicated: { Replicas: 2 } },
    UpdateConfig: { Parallelism: 2, Delay: 1000000, FailureAction: 'continue' },
    EndpointSpec: { Ports: [{ Protocol: 'tcp', PublishedPort: 8080, TargetPort: 80 }] },
  };
  const service = await docker.createService(sent);
  const found = await service.inspect();
  found.Spec.EndpointSpec.Ports = found.Spec.EndpointSpec.Ports.map(
    ({ PublishMode, ...port }) => port,
  );
  holds(found.Spec, sent);
  const running = async () => {
    const tasks = await docker.listTasks({ filters: { service: ['web'] } });
    return tasks.filter((task) => task.Status.State === 'running');
  };
  await until('two tasks run', async () => (await running()).length === 2);
  await until('both said what they were given', async () => {
    const log = await service.logs({ stdout: true });
    return log.toString().split('contentcontent').length === 3;
  });
  const { Version, Spec } = await service.inspect();
  Spec.Mode.Replicated.Replicas = 1;
  await service.update({ version: Version.Index, ...Spec });
  const [task] = await until('one task runs', async () => {
    const tasks = await running();
    return tasks.length === 1 && tasks;
  });
  const container = docker.getContainer(task.Status.ContainerStatus.ContainerID);
  const exec = await container.exec({ Cmd: ['cat', '/page'], AttachStdout: true, Tty: true });
  assert.equal(await text(await exec.start({ hijack: true, stdin: false, Tty: true })), 'content');
  assert.equal((await exec.inspect()).ExitCode, 0);
  await itIsRolledBack(service);
  await assert.rejects(secret.remove(), { statusCode: 400 });
  await service.remove();
  await assert.rejects(service.inspect(), { statusCode: 404 });
}

// It had two replicas before, and was given no restart policy.
async function itIsRolledBack(service) {
  const { ID, Spec } = await service.inspect();
  assert.equal(Spec.TaskTemplate.RestartPolicy, undefined);
  const filled = await get(`/services/${ID}?insertDefaults=true`);
  assert.equal(filled.Spec.TaskTemplate.RestartPolicy.Condition, 'any');
  await updateCurrent(service, Spec, { rollback: 'previous' });
  assert.equal((await service.inspect()).Spec.Mode.Replicated.Replicas, 2);
}

// For what dockerode has no word, but for the request itself.
function get(path) {
  const request = { path, method: 'GET', statusCodes: { 200: true } };
  return new Promise((resolve, reject) => {
    docker.modem.dial(request, (error, answer) => (error ? reject(error) : resolve(answer)));
  });
}

async function unlockKey() {
  return (await get('/swarm/unlockkey')).UnlockKey;
}

async function itIsLocked() {
  await changeSwarm({ EncryptionConfig: { AutoLockManagers: true } });
  const first = await unlockKey();
  assert.match(first, /^SWMKEY-1-/);
  await changeSwarm({ rotateManagerUnlockKey: true });
  const second = await unlockKey();
  assert.match(second, /^SWMKEY-1-/);
  assert.notEqual(second, first);
  await changeSwarm({ EncryptionConfig: { AutoLockManagers: false } });
  assert.equal(await unlockKey(), '');
}

async function aJob() {
  const sent = {
    Name: 'job',
    TaskTemplate: {
      ContainerSpec: { Image: IMAGE, Command: ['true'] }, RestartPolicy: { Condition: 'none' },
    },
    Mode: { ReplicatedJob: { MaxConcurrent: 2, TotalCompletions: 3 } },
  };
  const job = await docker.createService(sent);
  holds((await job.inspect()).Spec, sent);
  const completes = (run) => until(`run ${run} completes`, async () => {
    const tasks = await docker.listTasks({ filters: { service: ['job'] } });
    const own = tasks.filter((task) => (task.JobIteration.Index || 0) === run);
    return own.filter((task) => task.Status.State === 'complete').length === 3;
  });
  await completes(0);
  const { Version, Spec } = await job.inspect();
  Spec.TaskTemplate.ForceUpdate = 1;
  await job.update({ version: Version.Index, ...Spec });
  await completes(1);
  await job.remove();
}

async function anImage() {
  const image = docker.getImage(IMAGE);
  const { Id, Os } = await image.inspect();
  assert.equal(Os, 'linux');
  await image.tag({ repo: 'other', tag: '1' });
  const other = docker.getImage('other:1');
  const packed = [];
  for await (const chunk of await other.get()) packed.push(chunk);
  const named = () => docker.listImages({ filters: { reference: ['other:1'] } });
  assert.deepEqual((await named()).map((one) => one.Id), [Id]);
  await other.remove();
  await assert.rejects(other.inspect(), { statusCode: 404 });
  const said = await text(await docker.loadImage(Buffer.concat(packed)));
  assert(said.includes('Loaded image: other:1'), said);
  assert.equal((await other.inspect()).Id, Id);
  await other.remove();
}

async function aVolumeAndItsUser() {
  const sent = {
    Name: 'memory', Driver: 'local', Labels: { k: 'v' },
    DriverOpts: { type: 'tmpfs', device: 'tmpfs', o: 'size=1m' },
  };
  const volume = await docker.createVolume(sent);
  const { DriverOpts: Options, ...same } = sent;
  holds(await volume.inspect(), { ...same, Options });
  const { Volumes } = await docker.listVolumes({ filters: { label: ['k=v'] } });
  assert.deepEqual(Volumes.map((one) => one.Name), ['memory']);

  const asked = {
    Image: IMAGE, Cmd: ['sh', '-c', 'grep -c " /m tmpfs " /proc/mounts; echo oh >&2'],
    Labels: { tier: 'back' }, HostConfig: { Binds: ['memory:/m'], Memory: 64 << 20 },
  };
  const user = await docker.createContainer({ name: 'user', ...asked });
  const { HostConfig, Config } = await user.inspect();
  holds({ ...Config, HostConfig }, asked);
  await assert.rejects(volume.remove(), { statusCode: 409 });
  await user.start();
  // The log is followed to the container's end.
  const log = await user.logs({ stdout: true, stderr: true, follow: true });
  const [out, err] = [new PassThrough(), new PassThrough()];
  docker.modem.demuxStream(log, out, err);
  log.on('end', () => [out, err].forEach((stream) => stream.end()));
  assert.deepEqual(await Promise.all([text(out), text(err)]), ['1\n', 'oh\n']);
  assert.equal((await user.wait()).StatusCode, 0);
  const asImage = { repo: 'made', tag: '1', comment: 'why', changes: 'USER app' };
  const { Id } = await user.commit(asImage);
  const made = docker.getImage('made:1');
  holds(await made.inspect(), { Id, Comment: 'why', Config: { User: 'app', Cmd: asked.Cmd } });
  await made.remove();
  await user.remove();
  await volume.remove();
  await assert.rejects(volume.inspect(), { statusCode: 404 });
}

async function main() {
  await anImage();
  await aVolumeAndItsUser();
  await aSwarm();
  const shared = await whatServicesShare();
  await aService(shared);
  for (const one of Object.values(shared)) await until('it is free', () => one.remove().then(() => true, () => false));
  await aJob();
  await itIsLocked();
  await docker.swarmLeave({ force: true });
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
