/** Queries the session's permissions, so that pages can hide actions that would be denied. */
import { ask, there } from './api.js';
import { useEffect, useState } from './html.js';
import { visitor } from './visitor.js';

/** Whether each of these is allowed: `[resource, access, name]`. Nothing is until the agent has said so. */
export function useAllowed(...questions) {
  const [allowed, set] = useState([]);
  const asked = JSON.stringify(questions);
  useEffect(() => {
    if (!visitor.AccessControl) return;
    let wanted = true;
    const body = questions.map(([Resource, Access, Segment = '']) => ({ Resource, Access, Segment }));
    ask(there('/v1/internal/acl/authorize'), { method: 'POST', body }).then(
      ({ data }) => wanted && set(data.map(({ Allow }) => Allow)),
      () => wanted && set([]),
    );
    return () => (wanted = false);
  }, [asked]);
  return visitor.AccessControl ? allowed : questions.map(() => true);
}
