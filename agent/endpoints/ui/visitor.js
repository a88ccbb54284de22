/** What the agent said of whoever sits here: whether there is access control, and whether they have signed in. Also its datacenter. */
export const visitor = { AccessControl: false, SignedIn: false, Datacenter: '' };
