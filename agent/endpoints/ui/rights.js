/** Queries the session's permissions, so that pages can hide actions that would be denied. */
import { useAnswer } from './live.js';
import { visitor } from './visitor.js';

/** Whether each of these is allowed: `[resource, access, name]`. Nothing is until the agent has said so. */
export function useAllowed(...questions) {
  const body = JSON.stringify(questions.map(([Resource, Access, Segment = '']) => ({ Resource, Access, Segment })));
  const { data } = useAnswer(visitor.AccessControl && '/v1/internal/acl/authorize', 0, { method: 'POST', body });
  return questions.map((_, place) => !visitor.AccessControl || data?.[place].Allow);
}
