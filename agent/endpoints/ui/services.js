/** The Services page: current problems, then all services. */
import { html, useMemo } from './html.js';
import { useConnection, useOverview } from './live.js';
import { Columns, CONDITIONS, contains, countConditions, Instead, IssueCard, many, Search, sentence, State, Strip, Tags, useNow, Wall, WORDS } from './parts.js';
import { visitor } from './visitor.js';
import { linkTo, linkToNode, narrow } from './route.js';
import { useStatus } from './status.js';
import { spanOf } from './time.js';

const NAMED_MAX = 3;
const ROWS_SHOWN = 200;

export function Services({ route }) {
  const answer = useOverview();
  const status = useStatus(route);
  const at = useNow();
  const { Services: services, Nodes: nodes, Since: since } = answer.data ?? {};
  const nodesOf = useMemo(() => {
    const names = services?.map(() => []);
    for (const { Name, Services } of nodes ?? []) for (const place of Services) names[place].push(Name);
    return names;
  }, [answer.data]);
  if (!services) return html`<${Instead} answer=${answer} />`;
  const problems = html`
    <${Headline} ...${answer.data} status=${status} />
    <${Wall} nodes=${nodes} />
    <${Causes} ...${answer.data} issues=${status.issues} at=${at} />`;
  const hasProblems = answer.data.CauseCount + status.count > 0;
  if (services.length === 0) return html`${hasProblems && problems}<${First} partial=${answer.partial} heading=${hasProblems ? 'h2' : 'h1'} />`;

  const span = spanOf(since, at);
  const find = route.query.get('find') ?? '';
  const state = route.query.get('state');
  const found = services.filter((one, place) => contains([one.Name, ...one.Tags, ...nodesOf[place]], find));
  const shown = found.filter(one => !state || one.Condition === state);

  return html`
    ${problems}
    <section aria-label="All services">
      <${Tools} route=${route} state=${state} counts=${countConditions(found)} all=${found.length} />
      <${Columns} names=${['Service', 'Instances']} span=${span} shown=${shown.length > 0} />
      <ul class="rows">${shown.slice(0, ROWS_SHOWN).map(one => html`<${Row} key=${one.Name} service=${one} span=${span} />`)}</ul>
      ${shown.length === 0 && html`<div class="empty">
        <p>No matching services.</p>
        <button type="button" onClick=${() => narrow(route, { find: '', state: '' })}>Show all</button>
      </div>`}
      ${shown.length > ROWS_SHOWN && html`<p class="more">${shown.length - ROWS_SHOWN} more. Use the search to narrow the list.</p>`}
      ${answer.partial && html`<p class="more">Some results are hidden by ACLs.</p>`}
    </section>`;
}

/** What a cause is about. */
const titleOf = cause => cause.Service || cause.Nodes[0];

/** The first thing to read: names, as long as there are few. */
function Headline({ Causes: causes, CauseCount: count, Services: services, Nodes: nodes, status }) {
  const { lost, stale, led } = useConnection();
  const troubled = nodes.filter(({ Condition }) => Condition === 'failing' || Condition === 'warning').length;
  const phrases = [
    [causes.filter(cause => cause.IsAway), 'is unreachable', 'are unreachable'],
    [causes.filter(cause => !cause.IsAway && cause.Condition === 'failing'), 'is failing', 'are failing'],
    [causes.filter(cause => cause.Condition === 'warning'), 'has a warning', 'have warnings'],
  ].map(([some, one, several]) => {
    const names = [...new Set(some.map(titleOf))];
    return names.length > 0 && `${new Intl.ListFormat('en').format(names)} ${names.length === 1 ? one : several}`;
  });
  const local = count > NAMED_MAX ? [`${troubled} of ${many(nodes.length, 'node')} need attention`] : phrases;
  // Without a leader, failing checks cannot reach the catalog.
  const isCurrent = !lost && !stale && led;
  const fine = isCurrent && status.isComplete ? 'No problems found' : isCurrent && status.isLoading ? 'Checking' : 'The current status is unknown';
  return html`<div class="headline">
    <h1 aria-live="polite">${sentence([...local, ...status.phrases]) || fine}</h1>
    <p>${many(services.length, 'service')} on ${many(nodes.length, 'node')}</p>
  </div>`;
}

const Causes = ({ Causes: causes, CauseCount: count, issues, at }) =>
  count + issues.length > 0 && html`<section aria-label="Needs attention" class="causes">
    ${causes.map(cause => html`<${Cause} key=${`${titleOf(cause)}/${cause.Check}/${cause.Output}`} cause=${cause} at=${at} />`)}
    ${issues.map(issue => html`<${IssueCard} key=${`${issue.href}/${issue.title}/${issue.detail}`} ...${issue} at=${at} />`)}
    ${count > causes.length && html`<p class="more">and ${count - causes.length} more, marked below</p>`}
  </section>`;

const named = (names, count, what) => (count > 0 && count <= names.length ? names.join(', ') : many(count, what));

function Cause({ cause, at }) {
  const { Condition, Service, Check, Output, Since, IsAway } = cause;
  const along = `${IsAway ? 'unreachable, ' : ''}affects ${named(cause.Services, cause.ServiceCount, 'service')}`;
  const href = Service ? linkTo('services', Service) : linkToNode(cause.Nodes[0]);
  const note = Service ? `on ${named(cause.Nodes, cause.NodeCount, 'node')}` : along;
  return html`<${IssueCard} condition=${Condition} title=${titleOf(cause)} detail=${Output || `${Check}: no output`} since=${Since} ...${{ href, note, at }} />`;
}

function Tools({ route, state, counts, all }) {
  const choices = CONDITIONS.filter(one => counts[one] || one === state);
  return html`<div class="tools">
    <${Search} route=${route} what="Find a service, tag or node" />
    <div class="choice" role="group" aria-label="Show">
      <button type="button" aria-pressed=${!state} onClick=${() => narrow(route, { state: '' })}>All <b>${all}</b></button>
      ${choices.map(one => html`<button type="button" aria-pressed=${state === one} onClick=${() => narrow(route, { state: one })}>
        <${State} of=${one} />${WORDS[one]} <b>${counts[one] ?? 0}</b>
      </button>`)}
    </div>
  </div>`;
}

function Row({ service: { Name, Tags: tags, Condition, Story }, span }) {
  const counts = Story.at(-1)?.[1] ?? {};
  const all = Object.values(counts).reduce((sum, count) => sum + count, 0);
  const worst = CONDITIONS.find(one => counts[one]);
  return html`<li><a class="row" href=${linkTo('services', Name)}>
    <${State} of=${Condition} />
    <b>${Name}</b>
    <${Tags} of=${tags} />
    <${Strip} story=${Story} span=${span} />
    <span class="amount">${counts[worst] === all ? all : `${counts[worst]} of ${all} ${WORDS[worst]}`}</span>
  </a></li>`;
}

function First({ partial, heading }) {
  if (partial) return html`<div class="empty">
    <${heading}>No readable services<//>
    <p>${visitor.SignedIn ? 'Your token cannot read any service. Sign in with another token.' : 'Sign in with a token that can read services.'}</p>
  </div>`;
  return html`<div class="empty">
    <${heading}>No services yet<//>
    <p>Register a service to see it here:</p>
    <pre>curl -X PUT ${location.origin}/v1/agent/service/register -d '{
  "Name": "web", "Port": 9000,
  "Check": { "HTTP": "http://localhost:9000/", "Interval": "10s" }
}'</pre>
  </div>`;
}
