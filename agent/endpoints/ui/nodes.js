/** The Nodes page: a health grid, and a list with the history of each node. */
import { html } from './html.js';
import { useOverview } from './live.js';
import { byCondition, Columns, CONDITIONS, contains, countConditions, Instead, many, Search, State, Strip, useNow, useOrder, Wall, WORDS } from './parts.js';
import { linkToNode } from './route.js';
import { spanOf } from './time.js';

const ROWS_SHOWN = 100;

export function Nodes({ route }) {
  const answer = useOverview();
  const at = useNow();
  const { Services: services, Nodes: nodes, Since: since } = answer.data ?? {};
  const ordered = useOrder(nodes ?? [], one => one.Name, byCondition);
  if (!nodes) return html`<${Instead} answer=${answer} />`;

  const span = spanOf(since, at);
  const namesOf = one => one.Services.map(place => services[place].Name);
  const fits = one => contains([one.Name, one.Address, ...namesOf(one)], route.query.get('find') ?? '');
  const rows = ordered.filter(fits);
  const counts = countConditions(rows);
  return html`
    <div class="headline">
      <h1>${many(rows.length, 'node')}</h1>
      <p>${CONDITIONS.filter(one => counts[one]).map(one => `${counts[one]} ${WORDS[one]}`).join(', ')}</p>
    </div>
    <${Wall} nodes=${nodes.filter(fits)} />
    <div class="tools"><${Search} route=${route} what="Find a node, address or service" /></div>
    <${Columns} names=${['Node', 'Services']} span=${span} shown=${rows.length > 0} />
    <ul class="rows">
      ${rows.slice(0, ROWS_SHOWN).map(one => html`<li key=${one.Name}><a class="row" href=${linkToNode(one.Name)}>
        <${State} of=${one.Condition} /><b>${one.Name}</b><span class="tags">${one.Address}</span>
        <${Strip} story=${one.Story} span=${span} />
        <span class="amount">${one.Services.length}</span>
      </a></li>`)}
    </ul>
    ${rows.length > ROWS_SHOWN && html`<p class="more">${rows.length - ROWS_SHOWN} more. Use the search to narrow the list.</p>`}
    ${answer.partial && html`<p class="more">Some results are hidden by ACLs.</p>`}`;
}
