// @ts-check
/**
 * The key that a session needs, besides its cookie, to change ACLs or the fleet. It is useless without the cookie.
 * Unlike the cookie, it is stored for this origin only, so other ports of the host never receive it.
 */
let unstored = '';

/** @type {<T>(request: IDBRequest<T>) => Promise<T>} */
const finished = request => new Promise((resolve, reject) => {
  request.onsuccess = () => resolve(request.result);
  request.onerror = () => reject(request.error);
});

/**
 * @template T
 * @param {(store: IDBObjectStore) => IDBRequest<T>} use
 * @returns {Promise<T>}
 */
async function withStore(use) {
  const opening = indexedDB.open('lictor');
  opening.onupgradeneeded = () => opening.result.createObjectStore('page-keys');
  const database = await finished(opening);
  return finished(use(database.transaction('page-keys', 'readwrite').objectStore('page-keys'))).finally(() => database.close());
}

/**
 * Keys are stored by path, because a proxy may serve several agents. Without storage, a key lasts until the page reloads.
 * @param {string} key
 */
export const savePageKey = key => withStore(store => store.put(key, location.pathname)).catch(() => (unstored = key));

/** @returns {Promise<string>} */
export const pageKey = async () => unstored || (await withStore(store => store.get(location.pathname)).catch(() => '')) || '';
